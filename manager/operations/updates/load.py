"""Stores autoscaling decisions and canary counts in a transaction.

No spec changes, so nothing is checked or audited.
"""

import copy

from flota.manager.clocks.clock import timestamp
from flota.manager.operations.updates.decision_log import note
from flota.manager.operations.updates.gate_status import is_closed, is_new_version
from flota.manager.store import Transaction
from flota.specs.errors import SpecError
from flota.specs.rollout import canaries
from flota.specs.rules.service import check_service
from flota.specs.services.replicas import replicas_of
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import Gate

AUTOSCALER = "autoscaler"
# The number of scaling changes kept in a service's history.
_KEPT = 50


def set_scale(tx: Transaction, seen: Service, replicas: int, reason: str, now: float) -> None:
    """Store an autoscaling decision, unless the service's spec or scale has changed since `seen`."""
    service = tx.services.get(seen.id)
    if service is None or (service.spec_version, service.scale) != (seen.spec_version, seen.scale):
        return
    changed = copy.deepcopy(service)
    changed.scale.replicas, changed.scale.reason = replicas, reason
    if replicas == replicas_of(service):
        note(changed, AUTOSCALER, reason, now)
    else:
        note(changed, AUTOSCALER, f"from {replicas_of(service)} to {replicas} replicas: {reason}", now)
        changed.scale.changes.add(at=timestamp(now), replicas=replicas)
        del changed.scale.changes[:-_KEPT]
    tx.update(changed)


def keep_scale(changed: Service, stored: Service) -> None:
    """When a service's spec changes, let autoscaling continue or start from the current replica count."""
    if changed.spec.autoscale.max_replicas:
        changed.scale.replicas = replicas_of(stored)


def scale_rollback_target(changed: Service, stored: Service) -> None:
    """If a service is scaled during an unfinished update, scale its rollback target too, since the load is the same.

    Autoscaling settings are always copied. The replica count alone is copied only while the update waits for its
    release command or canary. Otherwise a rollback undoes `service scale`, as in Swarm.
    """
    old, new = stored.spec, changed.spec
    is_scaled = old.autoscale != new.autoscale or (is_closed(stored) and old.replicated != new.replicated)
    if not is_scaled or is_new_version(old, new):
        return
    target = copy.deepcopy(changed.previous_spec)
    target.replicated.CopyFrom(new.replicated)
    target.ClearField("autoscale")
    if new.HasField("autoscale"):
        target.autoscale.CopyFrom(new.autoscale)
    try:
        check_service(target)
    except SpecError:
        # The old version lacks the route or reservation that the autoscaling target needs.
        return
    changed.previous_spec.CopyFrom(target)


def add_requests(tx: Transaction, service_id: str, counts: Gate) -> None:
    """Add request counts to a canary's step, unless that step has ended."""
    service = tx.services.get(service_id)
    if service is None or not service.gate.percent or service.gate.counted_since != counts.counted_since:
        return
    changed = copy.deepcopy(service)
    canaries.add(changed.gate.canary, counts.canary)
    canaries.add(changed.gate.baseline, counts.baseline)
    tx.update(changed)
