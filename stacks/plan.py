"""The plan of a deploy: compares a stack with its current objects. Pure.

Both sides are converted to Compose keys (translation/to_compose.py), flattened to `key: value`, and compared. The user
sees `deploy.replicas: 2 → 3`, and equivalent files show no differences. Each step also holds the spec that it writes,
so the displayed plan is exactly what changes.py executes.
"""

import copy
import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple, cast

from flota.specs.access.ownership import SHARED, TAKEN_OVER
from flota.specs.defaults import with_defaults
from flota.specs.messages.diagnostics import Diagnostic, Wording, flag, mention, quoting, read_field, write_field
from flota.specs.networks.port_ranges import first_ports
from flota.specs.routing.reverse_proxy import PURPOSE
from flota.specs.services.replicas import max_replicas
from flota.specs.services.schedules import asks_for_runs
from flota.specs.services.service_tasks import becomes_job, comparable, has_job_mode, is_another
from flota.specs.versions import (
    KINDS,
    OBJECT,
    File,
    activation,
    age_order,
    current,
    families,
    full_name,
    is_activated,
    name_of,
    number_of,
)
from flota.specs.volumes.writers import STOPS_FIRST, is_made_to_stop_first
from flota.stacks import successors, unnamed
from flota.stacks.difference import Baseline, Update, by_names, differing_fields
from flota.stacks.key_changes import Change as Change
from flota.stacks.key_changes import compared, compose_keys, fields_compared
from flota.stacks.last_deploys import NAMED_SHARING, LastDeploys
from flota.stacks.model import Stack, StackState
from flota.stacks.one_shots import as_job, may_be_converted, run_once
from flota.stacks.pruning import deployed, entry
from flota.stacks.records import used_versions
from flota.stacks.translation.existing_objects import adapted, network_differences
from flota.stacks.translation.names import RESTARTS
from flota.stacks.translation.to_compose import (
    network_tree,
    service_tree,
    short_name,
)
from flota.stacks.versions import (
    GENERATED,
    Chosen,
    choose_config,
    choose_generated,
    choose_secret,
    content_digest,
    is_generated,
    labels_wanted,
    restriction_of,
    unwanted,
    with_versions,
)
from flota.v1.objects_pb2 import Config, Secret, Service
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from flota.v1.stack_pb2 import StackPlan, StoredRevision
from flota.v1.types_pb2 import Annotations, EndpointSpec

# refuse: the deploy would fail. keep: the object stays although the file differs. same: nothing to do.
Action = Literal["create", "change", "remove", "refuse", "keep", "same"]
RUNS_AGAIN = "a rollback would run the job again"
# A plan shows this many bytes of configs, before and after. The leader serializes a plan in one turn of its loop.
_MAX_SHOWN_CONTENT = 32 << 20


@dataclass(frozen=True)
class Step:
    """The planned action for one object."""

    kind: str
    name: str
    action: Action
    changes: tuple[Change, ...] = ()
    # Whether the service's tasks are replaced.
    restarts: bool = False
    # The number of tasks that are replaced, or that stop when a service is removed.
    tasks: int = 0
    note: str = ""
    # The spec to write, and the id of the existing object. Neither is shown.
    spec: ServiceSpec | NetworkSpec | SecretSpec | ConfigSpec | None = field(default=None, compare=False, repr=False)
    object_id: str = field(default="", compare=False)
    # For a service: the spec that the revision records. Unlike `spec`, it excludes manual changes.
    declared: ServiceSpec | None = field(default=None, compare=False, repr=False)
    # For a service in a stack deployed from git: the fields to write. None means the whole spec.
    fields: frozenset[str] | None = field(default=None, compare=False, repr=False)
    # Whether the tasks are replaced only for `depends_on.restart`, and so keep their version.
    keeps_version: bool = field(default=False, compare=False, repr=False)
    # `note` as a record, if it has steps.
    diagnostic: Diagnostic = field(default=Diagnostic(), compare=False, repr=False)

    def with_note(self, note: Wording) -> Step:
        return replace(self, note=str(note), diagnostic=Diagnostic.of(note))

    @property
    def worded_note(self) -> Diagnostic:
        """The note with its steps."""
        return quoting(self.note, self.diagnostic)

    @property
    def untouched(self) -> bool:
        """Whether the Compose files declare this service, but the deploy neither writes it nor waits for it."""
        return self.declared is not None and self.spec is None


@dataclass(frozen=True)
class DeployPlan:
    """All steps, in the order of a deploy."""

    stack: str
    steps: tuple[Step, ...]
    # As in StackRevision.
    objects: tuple[str, ...] = field(default=(), compare=False)
    versions: tuple[str, ...] = field(default=(), compare=False)
    pinned_versions: tuple[str, ...] = field(default=(), compare=False)
    sharing: Mapping[str, str] = field(default_factory=dict, compare=False)

    @property
    def changes(self) -> list[Step]:
        """The steps with changes."""
        return [step for step in self.steps if step.action in ("create", "change", "remove", "refuse")]

    @property
    def digest(self) -> str:
        """A hash of the displayed changes, excluding task counts."""
        shown = (
            (step.kind, step.name, step.action, step.note, [(each.key, each.old, each.new) for each in step.changes])
            for step in self.changes
        )
        # The JSON of the list, as every release's command computes it. Step by step, because encoding holds the GIL.
        digest = hashlib.sha256(b"[")
        for number, step in enumerate(shown):
            digest.update(f"{', ' if number else ''}{json.dumps(step)}".encode())
        digest.update(b"]")
        return digest.hexdigest()

    def with_refusal(self, kind: str, name: str, reason: Wording) -> DeployPlan:
        """Return the plan with one object marked as refused by the managers."""
        if any((step.kind, step.name, step.action) == (kind, name, "refuse") for step in self.steps):
            return self
        others = tuple(step for step in self.steps if (step.kind, step.name) != (kind, name))
        return replace(self, steps=(*others, Step(kind, name, "refuse").with_note(reason)))

    def write_to(self, message: StackPlan) -> None:
        """Add the parts of the plan that users see to `message`."""
        for step in self.steps:
            added = message.steps.add(
                kind=step.kind,
                name=step.name,
                action=step.action,
                restarts=step.restarts,
                tasks=step.tasks,
            )
            write_field(added, "note", step.worded_note)
            for each in step.changes:
                added.differences.add(key=each.key, old=each.old, new=each.new)

    @classmethod
    def from_message(cls, stack: str, message: StackPlan) -> DeployPlan:
        """A plan that the managers have made; it can be shown, but not executed."""

        def change(each: StackPlan.Difference) -> Change:
            return Change(
                each.key, each.old if each.HasField("old") else None, each.new if each.HasField("new") else None
            )

        def step(each: StackPlan.Step) -> Step:
            changes = tuple(map(change, each.differences))
            shown = Step(each.kind, each.name, cast(Action, each.action), changes, each.restarts, each.tasks)
            return shown.with_note(read_field(each, "note")) if each.note else shown

        return cls(stack, tuple(map(step, message.steps)))


def plan(
    stack: Stack,
    stack_state: StackState,
    *,
    prune: bool = False,
    keep_secrets: Collection[str] = (),
    keep_objects: bool = False,
    leaves_jobs: bool = False,
    revisions: Iterable[StoredRevision] = (),
    undoes_additions: bool = False,
    resolve_image: str = "always",
    same_secret: Callable[[Secret, SecretSpec], bool] = lambda secret, spec: True,
    since: Baseline | None = None,
) -> DeployPlan:
    """Plan the deploy of `stack`. `same_secret` compares a secret's content with that of a spec.

    Pruning removes the objects that, according to labels and `revisions`, a deploy has created. With `undoes_additions`
    it also removes manually added services, and with `keep_objects` it removes only services. With `since`, only the
    difference from that baseline is applied. With `leaves_jobs`, unscheduled jobs and one-shot services are not
    written, because a write would run them again.
    """
    steps = [_network(network.annotations.name, stack_state, stack, network) for network in stack.networks]
    revisions = list(revisions)
    last_deploys = LastDeploys(revisions)
    files = _FilePlanner(stack, stack_state, since, last_deploys)
    steps += files.declared_steps(same_secret)
    steps += files.restoring_steps()
    leftovers = _leftovers(stack, stack_state)
    own = deployed(stack_state, leftovers, revisions)

    def is_removable(kind: str, name: str) -> bool:
        if kind == "service":
            return (undoes_additions or entry(kind, name) in own) and (since is None or since.may_remove(name))
        return entry(kind, name) in own and not keep_objects and (kind != "secret" or name not in keep_secrets)

    left = [_left(kind, name, prune, stack_state) for kind, name in leftovers if is_removable(kind, name)]
    pruned = [step.name for step in left if (step.kind, step.action) == ("service", "remove")]
    services = _ServicePlanner(stack, stack_state, since, resolve_image, leaves_jobs, last_deploys, pruned)
    steps += services.steps(
        [with_versions(one, files.versions["secret"], files.versions["config"]) for one in stack.services]
    )
    steps += left
    objects = tuple(sorted(own.union(files.declared)))
    return DeployPlan(stack.name, tuple(steps), objects, files.used(), sharing=files.declared)


class _FilePlanner:
    """Plans a stack's secrets and configs, and collects the version that each name stands for."""

    def __init__(self, stack: Stack, state: StackState, since: Baseline | None, last_deploys: LastDeploys) -> None:
        self._stack = stack
        self._last_deploys = last_deploys
        self._state = state
        self._since = since
        self._mounted = {kind: state.mounted(kind) for kind in KINDS}
        # By kind and name.
        self._families: dict[str, dict[str, list[Any]]] = {kind: families(state.files(kind).values()) for kind in KINDS}
        self.versions: dict[str, dict[str, str]] = {kind: {} for kind in KINDS}
        for (kind, name), version in state.resolved.items():
            self.versions[kind][name] = version
        # The entries of the versions whose content the files give, and the sharing that they give each.
        self.declared: dict[str, str] = {}

    def used(self) -> tuple[str, ...]:
        """Return the entries for StackRevision.versions."""
        return tuple(sorted({entry(kind, name) for kind in KINDS for name in self.versions[kind].values()}))

    def declared_steps(self, same_secret: Callable[[Secret, SecretSpec], bool]) -> Iterator[Step]:
        """Yield a step for each secret and config whose content the files give."""
        state = self._state
        for secret in self._stack.secrets:
            if GENERATED in secret.annotations.labels:
                chosen = choose_generated(secret.annotations.name, state.secrets, self._mounted["secret"])
            else:
                versions = self._family("secret", secret.annotations.name)
                chosen = choose_secret(secret, state.secrets, versions, same_secret)
                chosen = self._keeping_rotation("secret", secret, chosen)
            yield self._step("secret", secret, chosen)
        room = _MAX_SHOWN_CONTENT
        for config in self._stack.configs:
            versions = self._family("config", config.annotations.name)
            chosen = self._keeping_rotation("config", config, choose_config(config, state.configs, versions))
            size = len(current(versions).spec.data) + len(config.data) if chosen.rotates and versions else 0
            content = _content(current(versions), config) if 0 < size <= room else ()
            room -= size if content else 0
            yield self._step("config", config, chosen, content)

    def _keeping_rotation(self, kind: str, spec: SecretSpec | ConfigSpec, chosen: Chosen) -> Chosen:
        """Choose the current version if the commit leaves the content as it was, and a user has removed its version."""
        since, name = self._since, spec.annotations.name
        if since is None or since.undoes_drift or not chosen.rotates or not (versions := self._family(kind, name)):
            return chosen
        if (former := since.removed.get(content_digest(name, spec))) is None:
            return chosen
        # The next commit needs the entry too.
        self.declared[former] = ""
        return Chosen(full_name(current(versions, self._mounted[kind])), True, False)

    def _family(self, kind: str, name: str) -> list[Any]:
        return self._families[kind].get(name, [])

    def restoring_steps(self) -> Iterator[Step]:
        """Yield the steps of a rollback that make the revision's versions current again. A rotation is no drift."""
        if self._stack.restored is None:
            return
        for kind in KINDS:
            objects = self._state.files(kind)
            used = sorted(used_versions(self._stack.restored, kind) & objects.keys())
            oldest_first = sorted((objects[name] for name in used), key=age_order)
            for name, version in {name_of(each): each for each in oldest_first}.items():
                self.versions[kind].setdefault(full_name(version), full_name(version))
                if self._since is None and (label := self._activation(kind, version)):
                    spec = type(version.spec)(annotations=version.spec.annotations)
                    spec.annotations.labels.update(label)
                    yield Step(kind, name, "change", note=_becomes_current(version), spec=spec, object_id=version.id)

    def _step(self, kind: str, spec: SecretSpec | ConfigSpec, chosen: Chosen, content: tuple[Change, ...] = ()) -> Step:
        name = spec.annotations.name
        objects = self._state.files(kind)
        self.versions[kind][name] = chosen.name
        self.declared[entry(kind, chosen.name)] = spec.annotations.labels.get(SHARED, "")
        if chosen.exists:
            return self._relabel(kind, spec, objects[chosen.name])
        if not chosen.rotates:
            return Step(kind, name, "create", spec=spec)
        earlier = self._family(kind, name)
        version = copy.deepcopy(spec)
        version.annotations.name = chosen.name
        version.annotations.labels.update({OBJECT: name} | activation(earlier) | restriction_of(earlier))
        return Step(
            kind, name, "change", content, note=f"its content differs: {chosen.name} is made of it", spec=version
        )

    def _relabel(self, kind: str, spec: SecretSpec | ConfigSpec, existing: File) -> Step:
        name = spec.annotations.name
        labels = labels_wanted(spec, existing)
        live = existing.spec.annotations.labels
        entries = self._last_deploys.unnamed_sharing(entry(kind, full_name(existing)), live)
        labels.pop(NAMED_SHARING, None)
        kept = unnamed.keep_sharing(labels, live, entries)
        changes = compared({"labels": dict(existing.spec.annotations.labels)}, {"labels": labels})
        activating = self._activation(kind, existing) if name == name_of(existing) else {}
        relabelled = type(spec)(annotations=Annotations(name=full_name(existing), labels=labels | activating))
        note = _becomes_current(existing) if activating else unnamed.described(kept)
        if GENERATED in spec.annotations.labels and GENERATED not in existing.spec.annotations.labels:
            note = "it exists, so it keeps its value and none is generated"
        action: Action = "change" if changes or activating else "same"
        return Step(kind, name, action, changes, note=note, spec=relabelled, object_id=existing.id)

    def _activation(self, kind: str, version: File) -> dict[str, str]:
        """Return the label that puts `version` into effect; nothing if that is not needed."""
        versions = self._family(kind, name_of(version))
        if len(versions) < 2:
            return {}
        if is_activated(versions):
            # A commit applies only what it changes, so a rotation or rollback by a user stays.
            since = self._since
            if since is not None and not since.undoes_drift and entry(kind, full_name(version)) in since.objects:
                return {}
        elif PURPOSE in version.spec.annotations.labels or full_name(version) not in self._mounted[kind]:
            # An earlier release has left the consumers other than mounts on the first version.
            return activation(versions)
        return {} if current(versions, self._mounted[kind]) is version else activation(versions)


def _becomes_current(version: File) -> str:
    return f"version {number_of(version)} becomes the current one"


class _Clock(NamedTuple):
    """The label RESTARTS of a service."""

    # The logical time of its last update, and the latest one of its dependencies that it has restarted for.
    updated: int = 0
    seen: int = 0

    @classmethod
    def of(cls, spec: ServiceSpec) -> _Clock:
        found = re.fullmatch(r"([0-9]{1,9})/([0-9]{1,9})", spec.task.container.labels.get(RESTARTS, ""))
        return cls(*map(int, found.groups())) if found else cls()


class _ServicePlanner:
    """Plans a stack's services. `plan` explains the arguments."""

    def __init__(
        self,
        stack: Stack,
        state: StackState,
        since: Baseline | None,
        resolve_image: str,
        leaves_jobs: bool,
        last_deploys: LastDeploys,
        pruned: Iterable[str],
    ) -> None:
        self._stack = stack
        self._state = state
        self._since = since
        self._resolve_image = resolve_image
        self._leaves_jobs = leaves_jobs
        self._one_shots = run_once(stack.services)
        self._last_deploys = last_deploys
        self._network_names = {id: network.spec.annotations.name for id, network in state.all_networks.items()}
        self._formers = [former for former in self._left_behind(pruned) if former.entries]

    def _left_behind(self, pruned: Iterable[str]) -> Iterator[successors.Former]:
        services = self._state.services
        for service in (services[name] for name in pruned):
            yield successors.Former(service.id, self._trusted(service.spec), self._last_deploys.unnamed(service, set()))
        for spec in self._stack.services:
            live = services.get(spec.annotations.name, Service())
            if (vacated := successors.vacated_ports(live.spec, spec)).endpoint.ports:
                yield successors.Former(live.id, vacated, self._last_deploys.unnamed(live, set()))

    def steps(self, specs: Sequence[ServiceSpec]) -> list[Step]:
        """Return the steps by name. In `specs`, each service follows its dependencies."""
        by_name = sorted(specs, key=lambda spec: spec.annotations.name)
        steps = {spec.annotations.name: self._step(spec) for spec in by_name}
        self._restart_dependents(specs, steps)
        return list(steps.values())

    def _restart_dependents(self, specs: Sequence[ServiceSpec], steps: dict[str, Step]) -> None:
        """Apply `depends_on.restart` to `steps`.

        A deploy that updates a dependency's tasks sets its clock ahead of what its dependents have seen. These restart,
        and catch up. The next deploy thus makes up the restarts of one that has stopped. As in Compose, a restart is
        no update, and does not pass on.
        """
        restarts_with = self._stack.restarts_with
        clocks = defaultdict(_Clock, {name: _Clock.of(service.spec) for name, service in self._state.services.items()})
        dependents: dict[str, list[str]] = defaultdict(list)
        for name, dependencies in restarts_with.items():
            for dependency in dependencies:
                dependents[dependency].append(name)
        for spec in specs:
            step = steps[name := spec.annotations.name]
            updated, seen = clocks[name]
            # A dependency that closes a cycle is not among those of the spec.
            awaited = [one.service for one in spec.depends_on if one.service in restarts_with.get(name, ())]
            ahead = [other for other in awaited if clocks[other].updated > seen]
            if step.restarts and dependents[name]:
                updated = 1 + max(updated, *(clocks[other].seen for other in dependents[name]))
            clock = _Clock(updated, max((clocks[other].updated for other in ahead), default=seen))
            if clock == clocks[name] or step.action == "refuse" or asks_for_runs(spec):
                continue
            clocks[name], steps[name] = clock, self._step(spec, clock)
            if steps[name].restarts and not step.restarts:
                notes = (steps[name].note, f"it restarts with {', '.join(ahead)}")
                steps[name] = replace(steps[name], note="; ".join(filter(None, notes)), keeps_version=True)

    def _step(self, spec: ServiceSpec, clock: _Clock | None = None) -> Step:
        name = spec.annotations.name
        existing = self._state.services.get(name)
        is_one_shot = name in self._one_shots
        is_job = is_one_shot if existing is None else has_job_mode(existing.spec)
        declared = self._declared(spec, existing, is_job)
        if clock is not None:
            declared = copy.deepcopy(declared)
            declared.task.container.labels[RESTARTS] = f"{clock.updated}/{clock.seen}"
        if self._since is None:
            step = self._write(declared, declared, None)
            spec = declared
        elif (update := self._difference(self._since, declared, existing)) is not None:
            step = self._write(update.spec, declared, update.fields)
            spec = update.spec
            if self._since.restores and update.fields and step.action == "same":
                # Entries that stay are no drift.
                return Step("service", name, "same", note=step.note, declared=declared)
        else:
            return Step("service", name, "same", declared=declared)
        if self._leaves_jobs and (is_one_shot or (is_job and not asks_for_runs(spec))):
            return _unwritten(step)
        return self._converted(step, spec, declared) if is_one_shot and not is_job else step

    def _declared(self, spec: ServiceSpec, existing: Service | None, is_job: bool) -> ServiceSpec:
        """Return the spec that the revision records."""
        if existing is None:
            return as_job(spec) if is_job else spec
        if is_job and (spec.annotations.name in self._one_shots or may_be_converted(existing.spec)):
            spec = as_job(spec)
        declared = adapted(spec, existing.spec, self._resolve_image)
        if self._since is not None:
            # Record this file's image name, against which the next commit is compared.
            declared.annotations.labels.update(spec.annotations.labels)
        return declared

    def _difference(self, since: Baseline, declared: ServiceSpec, existing: Service | None) -> Update | None:
        """Return what a commit changes in the service, or None to leave it alone."""
        live = None if existing is None else by_names(existing.spec, self._network_names)
        update = since.update_of(declared, live)
        has_failed = declared.annotations.name in self._state.failed_jobs
        if update is None and live is not None and has_failed and not since.restores:
            # Writing a failed job runs it again.
            return Update(live, frozenset())
        return update

    def _converted(self, step: Step, spec: ServiceSpec, declared: ServiceSpec) -> Step:
        """Turn an existing one-shot service into a job. That starts a run, so it waits until one is due anyway."""
        if not self._state.converts_to_jobs or not (step.restarts or step.name in self._state.failed_jobs):
            return step
        fields = None if step.fields is None else step.fields | differing_fields(spec, as_job(spec))
        return self._write(as_job(spec), as_job(declared), fields)

    def _write(self, spec: ServiceSpec, declared: ServiceSpec, fields: frozenset[str] | None) -> Step:
        name = spec.annotations.name
        existing = self._state.services.get(name, Service())
        kept = []
        if (entries := self._unnamed(existing, spec)) or self._formers:
            asked, spec = spec, copy.deepcopy(spec)
            kept = successors.inherit(spec, self._state.services.get(name), self._formers_for(asked))
            kept += unnamed.keep(spec, self._trusted(existing.spec), entries)
            if fields is not None and existing.id:
                # Of the fields that the kept entries affect, write only those that still differ.
                affected = differing_fields(asked, spec)
                differing = differing_fields(by_names(existing.spec, self._network_names), spec)
                fields = fields - affected | affected & differing
        step = _service(spec, self._state, self._stack.name, self._network_names)
        note = step.note if step.action == "refuse" else "; ".join(filter(None, (step.note, unnamed.described(kept))))
        return replace(step, note=note, spec=spec, object_id=existing.id, declared=declared, fields=fields)

    def _unnamed(self, existing: Service, spec: ServiceSpec) -> set[str]:
        """Return the entries of `existing` that `spec` lacks, and that stay."""
        named, since = unnamed.entries_of(spec), self._since
        undoes_scaling = since is not None and (since.undoes_drift or since.restores)
        if undoes_scaling or spec.annotations.name not in self._stack.unnamed_replicas:
            named.add(unnamed.REPLICAS)
        entries = self._last_deploys.unnamed(existing, named)
        return entries if self._stack.restored is None else unnamed.compatible(spec, existing.spec, entries)

    def _formers_for(self, spec: ServiceSpec) -> list[successors.Former]:
        if self._stack.restored is None or spec.annotations.name in self._state.services:
            return self._formers
        return [one._replace(entries=unnamed.compatible(spec, one.spec, one.entries)) for one in self._formers]

    def _trusted(self, live: ServiceSpec) -> ServiceSpec:
        """Return `live` without backup commands through which an operator could use the service's new host access."""
        return unnamed.without_commands(live) if live.annotations.name in self._state.untrusted_commands else live


def _unwritten(job: Step) -> Step:
    """Return the step of a job that a rollback leaves as it is."""
    if job.action == "same":
        return Step("service", job.name, "same", note=job.note, declared=job.declared)
    return Step("service", job.name, "keep", note=RUNS_AGAIN, declared=job.declared)


def _leftovers(stack: Stack, state: StackState) -> list[tuple[str, str]]:
    """Return the kind and name of each existing object that the files lack."""
    external = {name for _, name in stack.external}
    external |= {state.resolved[each] for each in stack.external if each in state.resolved}

    def wanted(specs: Iterable[ServiceSpec | NetworkSpec | SecretSpec | ConfigSpec]) -> set[str]:
        return external | {spec.annotations.name for spec in specs}

    left = {
        "service": set(state.services) - wanted(stack.services),
        "network": set(state.networks) - wanted(stack.networks),
        "secret": set(unwanted(state.secrets, wanted(stack.secrets))),
        "config": set(unwanted(state.configs, wanted(stack.configs))),
    }
    return [(kind, name) for kind, names in left.items() for name in sorted(names)]


def plan_update(service: Service, spec: ServiceSpec, networks: Mapping[str, str], tasks: int) -> Step:
    """Plan the update of one service to `spec`. `tasks` is its task count, and `networks` maps ids to names."""
    name = service.spec.annotations.name
    return _service(by_names(spec, networks), StackState(services={name: service}, tasks={name: tasks}), "", networks)


def differences(old: ServiceSpec, new: ServiceSpec, networks: Mapping[str, str]) -> tuple[Change, ...]:
    """The differences between two specs of one service, as Compose keys. `networks` maps ids to names."""

    def keys(spec: ServiceSpec) -> dict[str, Any]:
        more: dict[str, Any] = {"force update": spec.task.force_update} if spec.task.force_update else {}
        return more | service_tree(spec, "", networks, {})

    return compared(keys(with_defaults(old)), keys(with_defaults(new)))


def _left(kind: str, name: str, prune: bool, deployed: StackState) -> Step:
    if kind == "secret" and is_generated(deployed.secrets[name]):
        return Step(kind, name, "keep").with_note("it was generated, so only " + mention("secret rm") + " removes it")
    if prune:
        tasks = deployed.tasks.get(name, 0) if kind == "service" else 0
        return Step(kind, name, "remove", tasks=tasks, object_id=getattr(deployed, f"{kind}s")[name].id)
    return Step(kind, name, "keep").with_note("the files do not have it any longer; " + flag("--prune") + " removes it")


def _network(name: str, deployed: StackState, stack: Stack, spec: Any) -> Step:
    if name not in deployed.networks:
        tree = network_tree(spec, short_name(stack.name, name), stack.name)
        return Step("network", name, "create", compared({}, tree), spec=spec)
    differing = network_differences(deployed.networks[name].spec, spec)
    if differing:
        note = f"it stays as it is, although the file says something else about {', '.join(differing)}"
        return Step("network", name, "keep", note=note, spec=spec)
    return Step("network", name, "same")


def _content(stored: Config, spec: ConfigSpec) -> tuple[Change, ...]:
    """A config's current and requested content, if both are text."""
    try:
        change = Change("content", stored.spec.data.decode(), spec.data.decode())
    except UnicodeDecodeError:
        return ()
    return (change,) if change.old != change.new else ()


def _service(asked: ServiceSpec, deployed: StackState, stack: str, names: Mapping[str, str]) -> Step:
    name = asked.annotations.name
    existing = deployed.services.get(name)
    if existing is None:
        return Step("service", name, "create", compared({}, compose_keys(asked, stack)))
    old, new = with_defaults(by_names(existing.spec, names)), with_defaults(asked)
    # Credentials are never shown.
    old.task.container.registry_auth = new.task.container.registry_auth = ""
    # No file declares this label, so it is no difference.
    for spec in (old, new):
        spec.annotations.labels.pop(TAKEN_OVER, None)
    if _mode(old) != _mode(new) and not (deployed.converts_to_jobs and becomes_job(old, new)):
        change = Change("deploy.mode", _mode(old), _mode(new))
        return Step("service", name, "refuse", (change,), note="the mode of a service cannot change: remove it first")
    if old == new:
        return Step("service", name, "same")
    if new.endpoint.ports and old.endpoint == new.endpoint:
        # Equal ports add no changes, so one port can stand for the thousands of its range.
        shortened = EndpointSpec(mode=new.endpoint.mode, ports=first_ports(new.endpoint))
        old.endpoint.CopyFrom(shortened)
        new.endpoint.CopyFrom(shortened)
    changes = compared(compose_keys(old, stack), compose_keys(new, stack))
    if not _restarts(old, new) or asks_for_runs(new) or asks_for_runs(old):
        return Step("service", name, "change", changes or fields_compared(old, new))
    before, after = _cause_of_restarts(old, new), _cause_of_restarts(new, new)
    if compose_keys(before, stack) == compose_keys(after, stack):
        changes += fields_compared(before, after)
    tasks = deployed.tasks.get(name, 0)
    # Tasks removed by scaling down are not replaced.
    tasks = min(tasks, max_replicas(new)) if new.HasField("replicated") else tasks
    return Step(
        "service",
        name,
        "change",
        changes,
        restarts=True,
        tasks=tasks,
        note=STOPS_FIRST if is_made_to_stop_first(new) else "",
    )


def _mode(spec: ServiceSpec) -> str:
    return (spec.WhichOneof("mode") or "replicated").replace("_", "-")


def _restarts(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether tasks must be replaced: changed constraints alone move only tasks whose node no longer matches."""
    return old.endpoint != new.endpoint or is_another(old.task, new.task)


def _cause_of_restarts(spec: ServiceSpec, wanted: ServiceSpec) -> ServiceSpec:
    """Return the part of `spec` that `_restarts` compares."""
    name = Annotations(name=spec.annotations.name)
    return ServiceSpec(annotations=name, task=comparable(spec.task, wanted.task), endpoint=spec.endpoint)
