"""Refuses growth while the leader's disk is full, to keep Raft's reserved space for changes that free space."""

from flota.manager.store import Store, Transaction
from flota.rpc.errors import ResourceExhausted
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.store_pb2 import StoreAction

_ADDED_KINDS = ("service", "network", "secret", "config")


class DiskFull(ResourceExhausted):
    """The leader's disk is full, and the change would not free space."""


def refuse_growth(store: Store, tx: Transaction) -> None:
    """Raise DiskFull if `tx` creates an object, starts or scales up a service, or changes a service's task spec."""
    for (word, id), action in tx.actions.items():
        if action.kind == StoreAction.KIND_CREATE:
            grows = word in _ADDED_KINDS
        elif action.kind == StoreAction.KIND_UPDATE and word == "service":
            before = store.services.get(id)
            grows = before is not None and _starts_tasks(before.spec, action.object.service.spec)
        else:
            grows = False
        if grows:
            raise DiskFull(
                "the leader's disk is full: until it has space again, you can only stop, scale down and remove; "
                "`flota system df -v` shows what takes the space"
            )


def _starts_tasks(before: ServiceSpec, after: ServiceSpec) -> bool:
    if after.stopped:
        return False
    return before.stopped or after.replicated.replicas > before.replicated.replicas or after.task != before.task
