"""Store what follows from a service's load, inside a transaction. No spec changes, so nothing is judged or audited."""

import copy

from flota.manager.clock import timestamp
from flota.manager.orchestrator.decision_log import note
from flota.manager.orchestrator.rollout.gate_status import is_closed, is_new_version
from flota.manager.store import Transaction
from flota.specs.errors import SpecError
from flota.specs.rollout import canaries
from flota.specs.rules.service import check_service
from flota.specs.services.replicas import replicas_of
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import Gate

AUTOSCALER = "autoscaler"
# Changes of the number of replicas that are kept.
_KEPT = 50


def set_scale(tx: Transaction, seen: Service, replicas: int, reason: str, now: float) -> None:
    """Nothing changes if the service has another spec or number by now."""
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
    """For a service that gets another spec: autoscaling goes on, or begins, with the number that it has."""
    if changed.spec.autoscale.max_replicas:
        changed.scale.replicas = replicas_of(stored)


def scale_rollback_target(changed: Service, stored: Service) -> None:
    """For a service whose update is unfinished: a scaling meanwhile is for the load, and holds for the old version too.

    Outside a gate this is so only for autoscaling: as in Swarm, a rollback undoes `service scale`.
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
        # The old version lacks the route or the reservation that the target needs.
        return
    changed.previous_spec.CopyFrom(target)


def add_requests(tx: Transaction, service_id: str, counts: Gate) -> None:
    """Add to the requests of a canary's step, unless that is over."""
    service = tx.services.get(service_id)
    if service is None or not service.gate.percent or service.gate.counted_since != counts.counted_since:
        return
    changed = copy.deepcopy(service)
    canaries.add(changed.gate.canary, counts.canary)
    canaries.add(changed.gate.baseline, counts.baseline)
    tx.update(changed)
