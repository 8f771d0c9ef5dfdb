"""Completes a service's spec, and checks that the caller may store it beside the other services."""

from collections.abc import Hashable

from flota.manager.access.image_rights import limit_images
from flota.manager.access.permissions import adopt, check_stack, is_admin, stack_of
from flota.manager.access.redaction import would_reveal
from flota.manager.access.route_rights import limit_names
from flota.manager.access.service_rights import check_service_change
from flota.manager.access.traffic_rights import check_cluster_stays_reachable
from flota.manager.access.volume_rights import label_new_volumes
from flota.manager.homes.placement import shared_volumes
from flota.manager.operations.admission.admission import check_enforceable, check_known_to_all, check_ports_free
from flota.manager.operations.admission.name_claims import claim_names
from flota.manager.operations.admission.routes import check_routes_free
from flota.manager.operations.admission.slice_meaning import record_slice_meaning
from flota.manager.operations.images.registries import check_registry_allowed
from flota.manager.operations.images.signatures import check_signed
from flota.manager.operations.lookup import find
from flota.manager.operations.networks.networks import join_own_network
from flota.manager.operations.operation import Operation
from flota.manager.operations.references import resolve
from flota.manager.operations.swarm.backup_targets import require_targets
from flota.manager.store import Transaction
from flota.rpc.errors import InvalidArgument, PermissionDenied
from flota.specs.access import passwords
from flota.specs.networks.port_ranges import port_ranges
from flota.specs.rules.routes import route_key
from flota.specs.volumes.writers import data_binds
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


def admit(tx: Transaction, op: Operation, service: Service, stored: Service | None, *, goes_back: bool = False) -> None:
    """Run all admission checks on a resolved spec, and pin the images that need a signature."""
    spec, before = service.spec, stored.spec if stored is not None else None
    if exclusive_names(spec) - exclusive_names(before or ServiceSpec()):
        op.serialize()
    check_service_change(tx, op.caller_in(tx), spec, before)
    check_cluster_stays_reachable(tx, op.caller_in(tx), spec, before, op.manager_addresses())
    check_registry_allowed(tx, spec, before)
    check_signed(tx, spec, op.proofs, before)
    _check_no_cycle(tx, spec)
    check_known_to_all(tx, spec)
    check_enforceable(tx, spec)
    claim_names(tx, op, service, stored)
    require_targets(tx, op, spec)
    check_ports_free(tx, service.id, spec)
    check_routes_free(tx, service.id, spec)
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
        *(mount.source for mount in data_binds(mounts)),
    }


def _check_no_cycle(tx: Transaction, spec: ServiceSpec) -> None:
    """Refuse services that wait for each other: none would ever start. Raises InvalidArgument."""
    own = spec.annotations.name
    for dependency in spec.depends_on:
        # A depth-first search. Each path lists the service names from the dependency onwards.
        paths = [[dependency.service]]
        seen = {dependency.service}
        while paths:
            path = paths.pop()
            other = tx.services.by_name(path[-1])
            for further in other.spec.depends_on if other is not None else ():
                if further.service == own:
                    way = " → ".join([*path, own])
                    raise InvalidArgument.of("dependency", dependency.service, f"it depends on {own} itself: {way}")
                if further.service not in seen:
                    seen.add(further.service)
                    paths.append([*path, further.service])
