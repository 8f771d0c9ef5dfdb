"""Refuses to remove what services use, and names them. Pure but for the claims of writes in flight."""

from collections.abc import Sequence

from flota.manager.operations.claims import Claims
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition
from flota.v1.objects_pb2 import Service
from flota.v1.task_states import is_replica, is_wanted

_NAMED = 10


def check_unused(word: str, name: str, id: str, users: Sequence[Service], claims: Claims) -> None:
    """Raises FailedPrecondition when `users` is not empty, or a service that is being stored refers to `id`."""
    if users:
        names = sorted(service.spec.annotations.name for service in users)
        more = f" and {len(names) - _NAMED} more" if len(names) > _NAMED else ""
        plural = "service" if len(names) == 1 else "services"
        raise FailedPrecondition(f"{word} {name} is in use by {plural} {', '.join(names[:_NAMED])}{more}")
    if claims.is_held(id):
        raise FailedPrecondition(f"{word} {name} is in use by a service that is being created or updated")


def held_at_gate(tx: Transaction, word: str, id: str) -> list[Service]:
    """Services whose old version needs this secret or config for restarts, while the new one has yet to pass."""
    ids = {task.service_id for task in tx.tasks.by(word, id) if is_replica(task) and is_wanted(task)}
    return [service for service in map(tx.services.get, sorted(ids)) if service is not None and service.gate.stage]
