"""Turns a plan into an ordered list of changes, each with its progress message. Pure.

The leader executes them (manager/controllers/stacks/).
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from flota.specs.access.ownership import FINGERPRINT
from flota.specs.findings import Finding
from flota.specs.messages.diagnostics import Wording, mention, read_field, read_list, write_field, write_list
from flota.specs.messages.error_reasons import Reason
from flota.specs.rollout.slots import GOALS, Goal
from flota.specs.versions import full_name
from flota.stacks.late_keys import is_late_key
from flota.stacks.model import MAX_SOURCE_BYTES, Stack, StackState, storable
from flota.stacks.plan import DeployPlan, Step
from flota.stacks.pruning import external_by_hand
from flota.stacks.records import pack, unpack, without_credentials
from flota.stacks.versions import is_generated
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import FieldPaths, StackChange, StackEvent, StackRevision, StoredRevision
from flota.v1.types_pb2 import Dependency

CREATE, UPDATE, REMOVE = StackChange.ACTION_CREATE, StackChange.ACTION_UPDATE, StackChange.ACTION_REMOVE
WRITES = (CREATE, UPDATE, REMOVE)
# Categories in a revision's summary. Pruned objects are removed after the revision is recorded.
ROTATED, PRUNED = "secret rotated", "object pruned"
_GOAL_WORDS = {Goal.STARTED: "has started", Goal.HEALTHY: "is healthy", Goal.COMPLETED: "is complete"}
# A failure names this many services. It is stored several times.
_MAX_NAMED = 100


def deploy_changes(
    plan: DeployPlan, stack: Stack, *, detach: bool = True, source: str = "", deployed_by: str = ""
) -> list[StackChange]:
    """The changes of a deploy; `plan` was made from `stack`."""
    removed = [step for step in plan.steps if step.action == "remove"]
    changes = [_removal(step, "service removed") for step in removed if step.kind == "service"]
    removed_services = [change.object_id for change in changes]
    for step in plan.steps:
        if step.kind != "service" and step.spec is not None and step.action != "same":
            changes.append(_object_change(step))
    by_name = {step.name: step for step in plan.steps if step.kind == "service"}
    services = [by_name[spec.annotations.name] for spec in stack.services]
    changes += [
        _warning(f"service {one.name} is not rolled back: {one.note}") for one in services if one.action == "keep"
    ]
    changes += _service_changes([step for step in services if not step.untouched], detach)
    revision = StackRevision(stack=plan.stack, source=source, deployed_by=deployed_by, networks=stack.networks)
    revision.services.extend(without_credentials(step.declared for step in services if step.declared is not None))
    single = {spec.annotations.name for spec in revision.services if spec.replicated.replicas == 1}
    revision.single_replicas.extend(sorted(single - stack.unnamed_replicas))
    revision.objects.extend(plan.objects)
    revision.versions.extend(plan.versions)
    revision.pinned_versions.extend(plan.pinned_versions)
    revision.sharing.update(plan.sharing)
    write_list(revision, "warnings", [finding.whole for finding in storable(stack.warnings)])
    revision.lists_warnings = True
    revision.unapplied.update(stack.unapplied)
    revision.unapplied_keys.update({key: text for key, text in stack.unapplied.items() if is_late_key(key)})
    revision.lists_unapplied, revision.lists_keys = stack.lists_unapplied, stack.lists_keys
    if stack.source is not None and stack.source.ByteSize() <= MAX_SOURCE_BYTES:
        revision.compose.CopyFrom(stack.source)
    changes.append(StackChange(action=StackChange.ACTION_RECORD_REVISION, revision=pack(revision)))
    if not detach:
        changes.append(StackChange(action=StackChange.ACTION_WAIT_FOR_CONVERGENCE))
    changes += _object_removals(removed, removed_services, True, PRUNED)
    changes.append(StackChange(action=StackChange.ACTION_TRIM_HISTORY))
    return changes


def removal_changes(
    existing: StackState, detach: bool, revisions: Iterable[StoredRevision] = (), with_volumes: bool = False
) -> list[StackChange]:
    """Return the changes that remove a stack. With `detach`, wait for tasks only if a removal needs it. Slow."""
    external = [(kind, full_name(obj)) for kind, obj in external_by_hand(existing, revisions)]
    generated = sorted(name for name, secret in existing.secrets.items() if is_generated(secret))
    steps = [
        Step(kind, name, "remove", object_id=obj.id)
        for kind in ("secret", "config", "network")
        for name, obj in sorted(getattr(existing, f"{kind}s").items())
        if (kind != "secret" or name not in generated) and (kind, name) not in external
    ]
    changes = list(_service_removals(existing.services))
    changes += _object_removals(steps, [service.id for service in existing.services.values()], detach, "")
    changes += [
        _warning(f"the generated secret {name} is kept, as volumes are (" + mention("secret rm") + " removes it)")
        for name in generated
        if not with_volumes
    ]
    changes += [
        _warning(
            f"the external {kind} {name} is kept, as it was made by hand (" + mention(f"{kind} rm") + " removes it)"
        )
        for kind, name in external
    ]
    return [*changes, StackChange(action=StackChange.ACTION_REMOVE_HISTORY)]


def add_findings(changes: Iterable[StackChange], findings: Sequence[str]) -> None:
    """Add the leader's findings to the revision that the changes record. Slow."""
    for change in changes:
        if change.revision and (revision := unpack(change.revision)) is not None:
            kept = storable([*findings, *map(Finding, read_list(revision, "warnings"))])
            write_list(revision, "warnings", [finding.whole for finding in kept])
            change.revision = pack(revision)


def mark_secrets(changes: Iterable[StackChange]) -> None:
    """Label new secrets as created by a deploy, so that a later one may prune them."""
    for change in changes:
        if change.action == CREATE and change.kind == "secret" and not change.secret.generate_length:
            change.secret.annotations.labels[FINGERPRINT] = "none"


def _write(action: StackChange.Action.ValueType, step: Step, message: str, counts_as: str) -> StackChange:
    assert step.spec is not None
    content: dict[str, Any] = {step.kind: step.spec}
    return StackChange(
        action=action,
        kind=step.kind,
        name=step.spec.annotations.name,
        object_id=step.object_id,
        message=message,
        counts_as=f"{step.kind} {counts_as}",
        fields=None if step.fields is None else FieldPaths(paths=sorted(step.fields)),
        **content,
    )


def _object_change(step: Step) -> StackChange:
    assert step.spec is not None
    kind, name = step.kind, step.spec.annotations.name
    if step.action == "keep":
        return _warning(
            f"network {name} {step.note.removeprefix('it ')}: networks do not change "
            "(remove the stack, then deploy it again)"
        )
    if step.object_id:
        return _write(UPDATE, step, f"Updating {kind} {name}: {step.note or 'its labels'}", "changed")
    if step.action == "change":
        return _write(CREATE, step, f"Creating {kind} {name}: {step.name} has another content now", "rotated")
    return _write(CREATE, step, f"Creating {kind} {name}", "created")


def _service_changes(steps: Sequence[Step], detach: bool) -> Iterator[StackChange]:
    earlier: set[str] = set()
    for step in steps:
        assert isinstance(step.spec, ServiceSpec)
        if step.object_id:
            # Update even if the specs are equal, to resume a paused update or to apply new registry credentials.
            yield _write(UPDATE, step, f"Updating service {step.name} (id: {step.object_id})", "changed")
        else:
            dependencies = [each for each in step.spec.depends_on if each.service in earlier]
            if dependencies and not detach:
                yield dependency_wait(step.name, dependencies)
            yield _write(CREATE, step, f"Creating service {step.name}", "created")
        earlier.add(step.name)


def dependency_wait(name: str, dependencies: Sequence[Dependency]) -> StackChange:
    """Return the change that waits for `dependencies` before the service `name` is written."""
    conditions = ", ".join(f"{each.service} {_GOAL_WORDS[goal_of(each)]}" for each in dependencies)
    return StackChange(
        action=StackChange.ACTION_WAIT_FOR_DEPENDENCIES,
        name=name,
        dependencies=dependencies,
        message=f"Waiting until {conditions}, for {name}",
    )


def _service_removals(services: Mapping[str, Service]) -> Iterator[StackChange]:
    """Remove each service only when its dependents have stopped, because they may need it while they shut down."""
    dependents: dict[str, set[str]] = {name: set() for name in services}
    for name, service in services.items():
        for dependency in service.spec.depends_on:
            if dependency.service in services:
                dependents[dependency.service].add(name)
    remaining = set(services)
    while remaining:
        # Concurrent updates can store a cycle, which must not prevent the removal.
        batch = sorted([name for name in remaining if remaining.isdisjoint(dependents[name])] or remaining)
        stopping = {services[dependent].id for name in batch for dependent in dependents[name] - remaining}
        if stopping:
            yield StackChange(
                action=StackChange.ACTION_WAIT_FOR_TASKS, service_ids=sorted(stopping), stopped_is_enough=True
            )
        for name in batch:
            yield _removal(Step("service", name, "remove", object_id=services[name].id), "", may_fail=True)
        remaining.difference_update(batch)


def _object_removals(
    steps: Sequence[Step], service_ids: Sequence[str], stopped_is_enough: bool, counts_as: str
) -> Iterator[StackChange]:
    """Remove secrets and configs first, and networks only once the removed services' tasks are gone."""
    yield from (_removal(step, counts_as, may_fail=True) for step in steps if step.kind in ("secret", "config"))
    networks = [step for step in steps if step.kind == "network"]
    if service_ids and (networks or not stopped_is_enough):
        yield StackChange(
            action=StackChange.ACTION_WAIT_FOR_TASKS, service_ids=service_ids, stopped_is_enough=stopped_is_enough
        )
    yield from (_removal(step, counts_as, may_fail=True) for step in networks)


def _removal(step: Step, counts_as: str, may_fail: bool = False) -> StackChange:
    return StackChange(
        action=REMOVE,
        kind=step.kind,
        name=step.name,
        object_id=step.object_id,
        message=f"Removing {step.kind} {step.name}",
        counts_as=counts_as,
        may_fail=may_fail,
    )


def _warning(text: Wording) -> StackChange:
    change = StackChange(action=StackChange.ACTION_WARN)
    write_field(change, "message", text)
    return change


def log_entry(text: Wording, kind: StackEvent.Kind.ValueType = StackEvent.KIND_INFO) -> StackEvent:
    """Return an entry for a run's log, with the steps of its message or finding."""
    event = StackEvent(kind=kind)
    write_field(event, "text", text.whole if isinstance(text, Finding) else text)
    return event


def goal_of(dependency: Dependency) -> Goal:
    """The state of the other service that a dependency waits for."""
    return GOALS.get(dependency.condition, Goal.STARTED)


def service_names(changes: Iterable[StackChange]) -> list[str]:
    """The services that the changes create or update."""
    return [change.name for change in changes if change.HasField("service")]


def event_of(change: StackChange, changed: bool = True) -> StackEvent:
    """The log entry for an executed change. `changed` is False for an update that left a service as it was."""
    if change.action == StackChange.ACTION_WARN:
        return log_entry(read_field(change, "message"), StackEvent.KIND_WARNING)
    if not changed:
        return StackEvent(text=f"Service {change.name} is unchanged")
    return StackEvent(text=change.message, counts_as=change.counts_as)


def dependency_event(change: StackChange, service_ids: Mapping[str, str]) -> StackEvent:
    """The log entry that begins a wait for dependencies; `service_ids` are by name."""
    waits_for = {service_ids[each.service]: each for each in change.dependencies}
    return StackEvent(kind=StackEvent.KIND_WAIT_FOR_DEPENDENCIES, text=change.message, waits_for=waits_for)


def convergence_event(services: Iterable[Service]) -> StackEvent:
    """The log entry that begins the wait for convergence."""
    waits_for = {service.id: Dependency(service=service.spec.annotations.name) for service in services}
    return StackEvent(kind=StackEvent.KIND_WAIT_FOR_CONVERGENCE, waits_for=waits_for)


def not_deployed(names: Sequence[str]) -> str:
    """Return a message such as "web, db are not deployed"."""
    more = f" and {len(names) - _MAX_NAMED:,} more" if len(names) > _MAX_NAMED else ""
    return f"{', '.join(names[:_MAX_NAMED])}{more} {'is' if len(names) == 1 else 'are'} not deployed"


def with_hint(kind: str, message: str, reason: Reason | None) -> str:
    """The message of a refusal, with advice when a name is taken or a job would become a service."""
    if reason is Reason.JOB_MODE_FIXED:
        return f'{message} (a one-shot service that nothing awaits needs restart: "no"; otherwise remove it first)'
    if reason is Reason.NAME_TAKEN and kind != "service":
        return f"{message} (external: true in the file uses it)"
    return message
