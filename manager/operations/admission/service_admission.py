"""Completes a service's spec, and checks that the caller may store it beside the other services."""

from collections.abc import Hashable

from flota.manager.access.image_rights import limit_images
from flota.manager.access.permissions import adopt, check_stack, is_admin, stack_of
from flota.manager.access.redaction import would_reveal
from flota.manager.access.route_rights import limit_names
from flota.manager.access.volume_rights import label_new_volumes
from flota.manager.homes.placement import shared_volumes
from flota.manager.operations.admission.admission import Stage, admit
from flota.manager.operations.admission.change import Change
from flota.manager.operations.admission.proposal import Intent, Origin, Proposal
from flota.manager.operations.admission.slice_meaning import record_slice_meaning
from flota.manager.operations.lookup import find
from flota.manager.operations.networks.networks import join_own_network
from flota.manager.operations.operation import Operation
from flota.manager.operations.references import resolve
from flota.manager.store import Transaction
from flota.rpc.errors import InvalidArgument, PermissionDenied
from flota.specs.access import passwords
from flota.specs.networks.port_ranges import port_ranges
from flota.specs.rules.routes import route_key
from flota.specs.volumes.claims import claims_of
from flota.stacks.hidden_values import restore_values
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount


def service_to_change(tx: Transaction, op: Operation, call: str, reference: str) -> Service:
    """The service that `call` is about to change. Raises NotFound, PermissionDenied."""
    service = find(tx.services, "service", reference)
    annotations = service.spec.annotations
    op.record(call, annotations.name)
    check_stack(op.caller_in(tx), stack_of(annotations), f"the service {annotations.name}")
    return service


def complete(tx: Transaction, op: Operation, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """Complete `spec` for storing: restore what was hidden, resolve references, and add an operator's stack label."""
    caller = op.caller_in(tx)
    adopt(caller, "service", spec.annotations, before.annotations if before is not None else None)
    if before is not None and passwords.has_mask(spec.task) and would_reveal(tx, caller, spec, before):
        raise PermissionDenied(
            f"without host access, operators can read the collector's password of service {spec.annotations.name}: "
            f"write a password in place of {passwords.MASK}, change the log driver, or ask an admin"
        )
    if masked := passwords.restore(spec.task, (before or ServiceSpec()).task):
        raise InvalidArgument(f"{masked[0]} is new or has changed: write its password in place of {passwords.MASK}")
    if masked := restore_values(spec, before or ServiceSpec()):
        raise InvalidArgument(f"{masked[0]} is hidden: write its value in place of {passwords.MASK}")
    if caller.stacks and not spec.task.networks:
        join_own_network(tx, op, spec, before)
    resolve(tx, spec, op.claim)
    if caller.stacks:
        label_new_volumes(tx, caller, spec, before)


def admit_service(tx: Transaction, op: Operation, origin: Origin, stored: Service | None, service: Service) -> None:
    """Apply the rules for a completed spec, and record in `service` what its caller and its volumes imply."""
    if exclusive_names(service.spec) - exclusive_names((stored or Service()).spec):
        op.serialize()
    admit(Stage.SERVICE, Proposal(tx, op, origin, [Change(stored, service)]))
    goes_back = origin.intent in Intent.SERVICE_ROLLBACK | Intent.RELEASE_ROLLBACK
    record_slice_meaning(tx, service)
    service.shared_volumes[:] = shared_volumes.after_change(stored, service, tx)
    limit_names(op.caller_in(tx), service, stored)
    limit_images(tx, op.caller_in(tx), service, stored, goes_back=goes_back)
    if not is_admin(op.caller_in(tx)):
        service.written_by_operator = True


def exclusive_names(spec: ServiceSpec) -> set[Hashable]:
    """Return the spec's routes, ports, named volumes and data paths, which another service could claim concurrently."""
    mounts = spec.task.container.mounts
    return {
        *map(route_key, spec.routes),
        *(port for ports in port_ranges(spec.endpoint) for port in ports.node_ports()),
        *(mount.source for mount in mounts if mount.type == Mount.TYPE_VOLUME and mount.source),
        *claims_of(spec).binds.written.sources,
    }
