"""Checks for the automatic rollback of a failed update. The cluster may have changed since the target spec ran.

The user's right to deploy the target spec is checked when the update begins (services.py). Image signatures are also
checked then, because that needs a registry. Everything else is checked when the update fails.
"""

from dataclasses import replace
from random import Random

from flota.manager.access.audit import Action, write_own
from flota.manager.clocks.clock import seconds
from flota.manager.operations.admission.admission import Stage, admit
from flota.manager.operations.admission.change import Change
from flota.manager.operations.admission.proposal import Intent, Origin, Proposal
from flota.manager.operations.images.signatures import Unproven, needing_signatures
from flota.manager.operations.operation import Operation, Operations
from flota.manager.operations.updates.gate_status import has_not_passed
from flota.manager.store import Transaction
from flota.rpc.auth.callers import LOCAL
from flota.rpc.errors import FlotaError
from flota.specs.ids import new_id
from flota.specs.networks.network_options import PREDEFINED
from flota.specs.rules.images import same_registry
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import UpdateConfig, UpdateStatus

_LEADER = replace(LOCAL, workload="leader")


def is_rolling_back(service: Service) -> bool:
    return service.update_status.state == UpdateStatus.STATE_ROLLBACK_STARTED


def record_rollback(tx: Transaction, stored: Service, changed: Service) -> None:
    """Write the audit record if the orchestrator's change from `stored` begins a rollback."""
    if is_rolling_back(changed) and changed.spec_version != stored.spec_version:
        # Derive the id from the service, so that a simulation is deterministic for its seed.
        id = new_id(Random(f"{stored.id} {stored.meta.version.index}"))
        action = Action("RollbackService", stored.spec.annotations.name)
        write_own(tx, id, action, seconds(changed.update_status.started_at))


def rollback_refusal(operations: Operations, service: Service) -> str:
    """The reason why the service cannot be rolled back; empty if it can. The audit log gets the refusal of a rule."""
    tx = operations.store.trial()
    if not service.HasField("previous_spec"):
        return "it has no previous spec that this swarm allows"
    if has_not_passed(service, service.previous_spec):
        return "its previous version has not passed its release command or canary"
    target = service.previous_spec
    if gone := _removed_reference(tx, target):
        return f"{gone} was removed"
    for wanted in needing_signatures(tx, target, service.spec):
        if "@" not in wanted.image:
            return f"image {wanted.image} needs a signature, and is not pinned to a digest"
    change = Change(service, Service(id=service.id, spec=target))
    with operations.begin(_LEADER) as op:
        try:
            admit(Stage.SERVICE, Proposal(tx, op, Origin(Intent.FAILED_UPDATE), [change]))
        except FlotaError as error:
            op.record_refusal("RollbackService", change.name, error)
            return str(error)
    return ""


def _removed_reference(tx: Transaction, spec: ServiceSpec) -> str:
    container = spec.task.container
    networks = (one.target for one in spec.task.networks if one.target not in PREDEFINED)
    gone = (
        *(f"secret {one.secret_name}" for one in container.secrets if tx.secrets.get(one.secret_id) is None),
        *(f"config {one.config_name}" for one in container.configs if tx.configs.get(one.config_id) is None),
        *(f"network {id}" for id in networks if tx.networks.get(id) is None),
    )
    return gone[0] if gone else ""


def has_unsigned_target(tx: Transaction, op: Operation, service: Service) -> bool:
    """Whether a failure of this update would bring back an image that lacks its signature. Raises Unproven.

    A signature that cannot be fetched counts as missing: the update then pauses when it fails.
    """
    if service.spec.update.failure_action != UpdateConfig.FAILURE_ACTION_ROLLBACK:
        return False
    if not service.HasField("previous_spec"):
        return False
    container = service.previous_spec.task.container
    images = needing_signatures(tx, service.previous_spec, service.spec)
    for wanted in images:
        if wanted not in op.proofs and wanted not in op.unproven:
            login = container.registry_auth if same_registry(wanted.image, container.image) else ""
            raise Unproven(wanted, login, optional=True)
    return any(wanted not in op.proofs for wanted in images)
