"""Finds the writes that give a service its first host access. Until such a write, operators may change what it runs."""

import copy
from collections.abc import Mapping

from flota.manager.access.permissions import stack_of
from flota.manager.access.privileged_settings import holds
from flota.manager.access.suppliers import rights_of
from flota.manager.store import Transaction
from flota.manager.store.versions import table_of
from flota.specs.versions import KINDS
from flota.stacks.difference import differences_in_what_runs, merged
from flota.stacks.model import Stack
from flota.stacks.unnamed import has_commands
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def host_access(tx: Transaction, stack: str, spec: ServiceSpec) -> str:
    """Describe a setting of `spec` that gives host access, or return ""."""
    return next(holds(tx, rights_of(tx, "", stack), with_ids(tx, spec)), "")


def first_host_access(tx: Transaction, stack: str, spec: ServiceSpec, live: ServiceSpec | None) -> str:
    """Return the `host_access` of `spec`, unless `live` has host access too."""
    access = host_access(tx, stack, spec)
    return "" if access and live is not None and host_access(tx, stack, live) else access


def with_untrusted_commands(tx: Transaction, stack: Stack, existing: Mapping[str, Service]) -> set[str]:
    """Return the names of the services with backup commands to which `stack` gives their first host access.

    A service that the files have lost counts if any new one, which may be its successor, has host access.
    """
    added = [spec for spec in stack.services if spec.annotations.name not in existing]
    lost = existing.keys() - {spec.annotations.name for spec in stack.services}
    names = {
        name
        for name in lost
        if any(map(has_commands, existing[name].spec.backups))
        if any(first_host_access(tx, stack.name, spec, existing[name].spec) for spec in added)
    }
    for spec in stack.services:
        live = existing.get(spec.annotations.name, Service()).spec
        if any(map(has_commands, live.backups)) and first_host_access(tx, stack.name, spec, live):
            names.add(spec.annotations.name)
    return names


def drop_later_changes(tx: Transaction, spec: ServiceSpec, planned: ServiceSpec, stored: Service) -> str:
    """Make `spec` run what `planned` runs, if it gives `stored` its first host access. Mutates `spec`.

    `spec` is `planned` with what users have changed during the release. Those changes stay if only admins have written
    the service. Returns a description of what was dropped.
    """
    dropped = differences_in_what_runs(spec, planned) if stored.written_by_operator and spec != planned else ()
    if not dropped or not first_host_access(tx, stack_of(stored.spec.annotations), spec, stored.spec):
        return ""
    spec.CopyFrom(merged(spec, planned, dropped))
    return f"it gets host access, so these changes by hand are dropped: {', '.join(sorted(dropped))}"


def with_ids(tx: Transaction, spec: ServiceSpec) -> ServiceSpec:
    """Return a copy of `spec` with the ids of those of its networks, secrets and configs that exist."""
    spec = copy.deepcopy(spec)
    for attachment in spec.task.networks:
        if (network := tx.networks.by_name(attachment.target)) is not None:
            attachment.target = network.id
    for kind in KINDS:
        for reference in getattr(spec.task.container, f"{kind}s"):
            found = table_of(tx, kind).by_name(getattr(reference, f"{kind}_name"))
            setattr(reference, f"{kind}_id", found.id if found is not None else "")
    return spec
