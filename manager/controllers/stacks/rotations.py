"""Resolves the external secrets and configs of a deploy, and reports what the deploy does to their versions."""

import asyncio
import copy
from collections.abc import Iterator
from dataclasses import dataclass, field

from flota.manager.access.permissions import may_use, stack_of
from flota.manager.operations.secrets.outdated_consumers import outdated_consumers
from flota.manager.operations.secrets.removed_values import was_removed
from flota.manager.store import ReadTables, Store, Transaction
from flota.manager.store.versions import current_version, family_of, table_of
from flota.rpc.auth.callers import Caller
from flota.specs.findings import Finding
from flota.specs.versions import (
    KINDS,
    File,
    activation,
    age_order,
    full_name,
    going_back,
    name_of,
    named_by,
    owner_of,
)
from flota.stacks.model import Stack, StackState
from flota.stacks.plan import DeployPlan
from flota.stacks.pruning import entry
from flota.stacks.records import used_versions
from flota.stacks.translation.names import scoped
from flota.v1.objects_pb2 import Secret
from flota.v1.specs_pb2 import ServiceSpec


@dataclass
class Resolution:
    """The versions for the names whose content the files do not give."""

    # As in StackState.resolved.
    versions: dict[tuple[str, str], str] = field(default_factory=dict)
    # As in StackRevision.pinned_versions.
    pinned: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


async def resolve_external(store: Store, caller: Caller, stack: Stack, state: StackState) -> Resolution:
    """Give each plain name its current version, but never an older one than the stack has."""
    resolution = Resolution()
    for kind in KINDS:
        live = await asyncio.to_thread(_live_names, state, kind)
        _prefix_route_names(store, stack, kind, live)
        names = await asyncio.to_thread(stack.undeclared, kind)
        for name in sorted(names):
            await asyncio.sleep(0)
            if (version := current_version(store, kind, name)) is None:
                continue
            if name_of(version) != name:
                resolution.pinned.append(entry(kind, full_name(version)))
            # A numbered version that the files also name says nothing about the plain name.
            held = _newest(store, kind, name, live - (names - {name}))
            if held is not None and (reason := _why_kept(caller, held, version)):
                resolution.warnings.append(f"the stack keeps {kind} {full_name(held)}: {reason}")
                version = held
            resolution.versions[kind, name] = full_name(version)
    return resolution


def _prefix_route_names(store: Store, stack: Stack, kind: str, live: set[str]) -> None:
    """Let a route name the stack's own error page or user list by its key in the file.

    If an object has exactly that name, the route means it, unless the stack already uses its own.
    """
    declared = {spec.annotations.name for spec in getattr(stack, f"{kind}s")}
    route_field = "users_secret" if kind == "secret" else "error_page"
    for route in (route for service in stack.services for route in service.routes):
        name = getattr(route, route_field)
        own = scoped(stack.name, name)
        if name in declared or own not in declared or (kind, name) in stack.external:
            continue
        uses_own = _newest(store, kind, own, live) is not None and _newest(store, kind, name, live) is None
        if uses_own or current_version(store, kind, name) is None:
            setattr(route, route_field, own)


def _why_kept(caller: Caller, held: File, current: File) -> str:
    if age_order(current) < age_order(held):
        return f"an external name does not return to the older version {full_name(current)} (see flota status)"
    if held.id != current.id and not may_use(caller, current.spec.annotations):
        return f"the current version {full_name(current)} is not shared with you"
    return ""


async def resolve_rollback(store: Store, stack: Stack) -> Resolution:
    """Give a rollback the revision's versions, and warn of removed ones that no service needs."""
    assert stack.restored is not None
    resolution = Resolution(pinned=list(stack.restored.pinned_versions))
    for kind in KINDS:
        needed = await asyncio.to_thread(named_by, stack.services, kind)
        for name in sorted(await asyncio.to_thread(used_versions, stack.restored, kind)):
            if (version := table_of(store, kind).by_name(name)) is not None:
                resolution.versions[kind, name] = full_name(version)
            elif name not in needed:
                resolution.warnings.append(f"{kind} {name} is not restored: it was removed")
    return resolution


async def resolve_drift(store: Store, stack: Stack, state: StackState) -> Resolution:
    """Give the undoing of drift the revision's versions, except where a later rotation has replaced them."""
    assert stack.restored is not None
    resolution = Resolution(pinned=list(stack.restored.pinned_versions))
    for kind in KINDS:
        added_since = await asyncio.to_thread(_live_names, state, kind)
        added_since -= await asyncio.to_thread(named_by, stack.services, kind)
        for name in sorted(await asyncio.to_thread(used_versions, stack.restored, kind)):
            current = _successor(store, kind, name)
            if current is not None and full_name(current) in added_since:
                resolution.versions[kind, name] = full_name(current)
            elif (version := table_of(store, kind).by_name(name)) is not None:
                resolution.versions[kind, name] = full_name(version)
    return resolution


def _successor(store: Store, kind: str, name: str) -> File | None:
    """Return the current version of the object that has, or had, a version with this name."""
    version = table_of(store, kind).by_name(name)
    current = current_version(store, kind, name_of(version) if version else name)
    # A removed version has left only its name, which ends with its number.
    return current or current_version(store, kind, name.rpartition(".")[0])


def reactivate(tx: Transaction, failed: ServiceSpec, restored: ServiceSpec) -> list[str]:
    """Make the stack's own versions current again that an automatic rollback gives a service. Return their entries."""
    entries = []
    for kind in KINDS:
        of_failed_spec = named_by([failed], kind)
        for name in sorted(named_by([restored], kind) - of_failed_spec):
            version = table_of(tx, kind).by_name(name)
            if version is None or _newest(tx, kind, name_of(version), of_failed_spec) is None:
                continue
            entries.append(entry(kind, name))
            if owner_of(version) == stack_of(restored.annotations):
                _replace_failed_version(tx, kind, version, of_failed_spec)
    return entries


def _replace_failed_version(tx: Transaction, kind: str, version: File, of_failed_spec: set[str]) -> None:
    """Make `version` current, unless a rotation has already replaced the version that has failed."""
    current = current_version(tx, kind, name_of(version))
    if current is not None and full_name(current) in of_failed_spec:
        activated = copy.deepcopy(version)
        activated.spec.annotations.labels.update(activation([current]))
        tx.update(activated)


async def of_versions(store: Store, tx: Transaction, plan: DeployPlan, state: StackState) -> list[Finding]:
    """Warn of older values that return, and of the consumers that a rotation leaves behind.

    The plan has been applied to the trial `tx`, but not to `store`.
    """
    if not plan.versions:
        return []
    specs = [service.spec for service in tx.services.by("stack", plan.stack)]
    used = {kind: await asyncio.to_thread(named_by, specs, kind) for kind in KINDS}
    dropped = {kind: await asyncio.to_thread(_live_names, state, kind) - used[kind] for kind in KINDS}
    findings = []
    for listed in plan.versions:
        await asyncio.sleep(0)
        kind, _, name = listed.partition(" ")
        if (version := table_of(tx, kind).by_name(name)) is None:
            continue
        replaced = set(dropped[kind]) if name in used[kind] else set()
        if (former := _displaced_by(store, tx, kind, version)) is not None:
            replaced.add(full_name(former))
            for consumer in outdated_consumers(tx, kind, name_of(version)):
                findings.append(Finding(consumer.text, remedy=str(consumer.fix)))
        findings += _of_older_value(store, tx, kind, version, replaced)
    return findings


def _displaced_by(store: Store, tx: Transaction, kind: str, version: File) -> File | None:
    """Return the version that was current, if the plan makes `version` current in its place."""
    former = current_version(store, kind, name_of(version))
    current = current_version(tx, kind, name_of(version))
    if current is None or current.id != version.id:
        return None
    return former if former is not None and former.id != version.id else None


def _of_older_value(store: Store, tx: Transaction, kind: str, version: File, replaced: set[str]) -> Iterator[Finding]:
    """Warn if `version` is older than one that it replaces, or is new and has the value of a removed one."""
    plain, name = name_of(version), full_name(version)
    stored = table_of(store, kind).by_name(name)
    if stored is None:
        if isinstance(version, Secret) and was_removed(tx, version):
            yield Finding(f"secret {plain} goes back to an older value: {name} has that of a removed version")
        return
    newer = _newest(store, kind, plain, replaced)
    if newer is not None and age_order(stored) < age_order(newer):
        yield Finding(going_back(stored, newer))


def _live_names(state: StackState, kind: str) -> set[str]:
    return named_by((service.spec for service in state.services.values()), kind)


def _newest(store: ReadTables, kind: str, name: str, among: set[str]) -> File | None:
    return next((version for version in family_of(store, kind, name) if full_name(version) in among), None)
