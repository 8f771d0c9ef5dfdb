"""Puts services to sleep and wakes them, inside a transaction. No spec changes, so nothing is checked or audited."""

import copy
from collections.abc import Iterable

from flota.manager.clocks.clock import timestamp
from flota.manager.store import Transaction
from flota.specs.rollout.updates import is_paused
from flota.specs.services.service_tasks import is_idle
from flota.specs.task_states import RELEASE_SLOT, is_terminal
from flota.v1.types_pb2 import UpdateStatus

_MOVING = (UpdateStatus.STATE_UPDATING, UpdateStatus.STATE_ROLLBACK_STARTED)


def put_to_sleep(tx: Transaction, due: Iterable[str], now: float) -> list[str]:
    """Put the due services to sleep, and return their names.

    Services with an unfinished update or a running release command are skipped.
    """
    slept = []
    for service_id in due:
        service = tx.services.get(service_id)
        if service is None or is_idle(service) or service.update_status.state in _MOVING:
            continue
        # The service would wake with the paused version, unless a release command or canary holds that back.
        if is_paused(service) and not service.gate.stage:
            continue
        # A release command may outlast its update, and must not be interrupted: it may be a migration.
        if not all(map(is_terminal, tx.tasks.by("slot", (service_id, RELEASE_SLOT)))):
            continue
        changed = copy.deepcopy(service)
        changed.asleep_since.CopyFrom(timestamp(now))
        tx.update(changed)
        slept.append(service.spec.annotations.name)
    return slept


def wake(tx: Transaction, service_ids: Iterable[str]) -> None:
    for service_id in service_ids:
        service = tx.services.get(service_id)
        if service is not None and service.HasField("asleep_since"):
            changed = copy.deepcopy(service)
            changed.ClearField("asleep_since")
            tx.update(changed)
