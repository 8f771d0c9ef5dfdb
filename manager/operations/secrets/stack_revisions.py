"""Authorizes a stack revision that a client writes as a config.

The check is needed because a later rollback applies the revision with the rights of whoever rolls back.
"""

from flota.manager.access.fields import admin_fields
from flota.manager.access.permissions import check_annotations_change, is_admin, needs_role
from flota.manager.operations.admission.service_admission import check_may_deploy
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.stacks.records import from_config, unpack
from flota.v1.objects_pb2 import Config
from flota.v1.specs_pb2 import NetworkSpec


def check_revision(tx: Transaction, op: Operation, config: Config, before: Config | None = None) -> None:
    """Check that the writer of a revision config could deploy its content now. Raises the errors of a deploy.

    Clients write the revision after they deploy its services. Privileged settings that an admin added earlier therefore
    count as unchanged, and are allowed.
    """
    caller, stored = op.caller_in(tx), from_config(config)
    if stored is None or is_admin(caller):
        return
    if before is not None and (earlier := from_config(before)) is not None and earlier.stack == stored.stack:
        return
    if (revision := unpack(stored.content)) is None:
        # An unreadable revision cannot be a rollback target.
        return
    for network in revision.networks:
        check_may_create_network(tx, caller, network)
    for service in revision.services:
        check_may_deploy(tx, op, service)


def check_may_create_network(tx: Transaction, caller: Caller, spec: NetworkSpec) -> None:
    """Raise PermissionDenied unless a deploy by the caller may have this network."""
    if is_admin(caller):
        return
    found = tx.networks.by_name(spec.annotations.name)
    check_annotations_change(tx, caller, "network", spec.annotations, found.spec.annotations if found else None)
    if found is not None and (found.spec.driver, found.spec.ingress) == (spec.driver, spec.ingress):
        return
    if spec.ingress or spec.driver.name in ("host", "macvlan", "ipvlan"):
        raise needs_role(caller, f"a revision with the network {spec.annotations.name}")
    for field in admin_fields(spec):
        raise needs_role(caller, field)
