"""Authorizes the change from a service's stored spec to its new, resolved one.

Operators can scale, restart and stop a service with privileged settings (privileged_settings.py), but only an admin can
change what it runs. Existing references to other stacks' objects may stay. New ones require a shared object.
"""

from collections.abc import Iterator

from flota.manager.access import image_rights, route_rights, traffic_rights, volume_rights
from flota.manager.access.fields import first_difference
from flota.manager.access.permissions import (
    acting_for,
    check_annotations_change,
    is_admin,
    may_use,
    needs_role,
    not_own,
    sharing_advice,
    stack_of,
)
from flota.manager.access.privileged_settings import holds
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import PermissionDenied
from flota.specs.networks.network_options import DEFAULT_NETWORK
from flota.v1.objects_pb2 import Config, Network, Secret
from flota.v1.specs_pb2 import ServiceSpec


def check_service_change(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """Raises PermissionDenied. `before` is None for a new service."""
    if is_admin(caller):
        return
    check_annotations_change(tx, caller, "service", spec.annotations, before.annotations if before else None)
    caller = acting_for(caller, stack_of(spec.annotations))
    difference = first_difference(spec, before) if before is not None else ""
    if before is None or difference:
        _check_privileged_settings(tx, caller, spec, before, difference)
    traffic_rights.check_ports(tx, caller, spec, before)
    if caller.stacks:
        _check_references(tx, caller, spec, before)
        image_rights.check_images(tx, caller, spec, before)
        volume_rights.check_mounts(tx, caller, spec, before)
        route_rights.check_routes(tx, caller, spec, before)
        route_rights.check_guards(tx, caller, spec, before)
        traffic_rights.check_aliases(tx, caller, spec, before)


def may_change_service(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec) -> bool:
    try:
        check_service_change(tx, caller, spec, before)
    except PermissionDenied:
        return False
    return True


def _check_privileged_settings(
    tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None, changed: str
) -> None:
    found = list(holds(tx, caller, spec))
    if not found:
        return
    had = set(holds(tx, caller, before)) if before is not None else set()
    if added := [hold for hold in found if hold not in had]:
        raise needs_role(caller, added[0])
    setting = changed.removeprefix("task.").removeprefix("container.")
    raise needs_role(caller, f"service {spec.annotations.name} has {found[0].rstrip(',')}, so a change of {setting}")


def _check_references(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    kept = {obj.id for _, obj in _references(tx, before)} if before is not None else set()
    for word, obj in _references(tx, spec):
        annotations = obj.spec.annotations
        if obj.id in kept:
            continue
        if (word, annotations.name) == ("network", DEFAULT_NETWORK):
            advice = " (a service that names no network joins one of its stack)"
            raise not_own(caller, f"the network {DEFAULT_NETWORK}", "", advice)
        # An admin has created any other network of no stack, for all to use.
        common = word == "network" and not stack_of(annotations)
        if not common and not may_use(caller, annotations):
            raise not_own(caller, f"the {word} {annotations.name}", stack_of(annotations), sharing_advice(caller))


def _references(tx: Transaction, spec: ServiceSpec) -> Iterator[tuple[str, Secret | Config | Network]]:
    container = spec.task.container
    found: list[tuple[str, Secret | Config | Network | None]] = [
        *(("secret", tx.secrets.get(one.secret_id)) for one in container.secrets),
        *(("config", tx.configs.get(one.config_id)) for one in container.configs),
        *(("network", tx.networks.get(one.target)) for one in spec.task.networks),
        *(("secret", tx.secrets.by_name(route.users_secret)) for route in spec.routes if route.users_secret),
        *(("config", tx.configs.by_name(route.error_page)) for route in spec.routes if route.error_page),
    ]
    return ((word, obj) for word, obj in found if obj is not None)
