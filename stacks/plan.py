"""The plan of a deploy: compares a stack with its current objects. Pure.

Both sides are converted to Compose keys (translation/to_compose.py), flattened to `key: value`, and compared. The user
sees `deploy.replicas: 2 → 3`, and equivalent files show no differences. Each step also holds the spec that it writes,
so the displayed plan is exactly what changes.py executes.
"""

from __future__ import annotations

import copy
import hashlib
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, cast

from google.protobuf.json_format import MessageToDict

from flota.specs.defaults import with_defaults
from flota.specs.schedules import asks_for_runs
from flota.specs.services.replicas import max_replicas
from flota.specs.services.service_tasks import becomes_job, comparable, has_job_mode, is_another
from flota.specs.volumes.writers import STOPS_FIRST, is_made_to_stop_first
from flota.stacks.difference import Baseline, Update, by_names, differing_fields
from flota.stacks.model import Stack, StackState
from flota.stacks.one_shots import as_job, may_be_converted, run_once
from flota.stacks.pruning import deployed, entry
from flota.stacks.translation.existing_objects import adapted, network_differences
from flota.stacks.translation.to_compose import (
    mounts_of,
    network_tree,
    service_tree,
    short_name,
    unsupported,
    volume_tree,
)
from flota.stacks.versions import (
    GENERATED,
    OBJECT,
    Chosen,
    choose_config,
    choose_generated,
    choose_secret,
    family,
    is_generated,
    labels_wanted,
    unwanted,
    with_versions,
)
from flota.v1.objects_pb2 import Config, Secret, Service
from flota.v1.port_ranges import first_ports
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from flota.v1.stack_pb2 import StackPlan, StoredRevision
from flota.v1.types_pb2 import Annotations, EndpointSpec, Mount

# refuse: the deploy would fail. keep: the object stays although the file differs. same: nothing to do.
Action = Literal["create", "change", "remove", "refuse", "keep", "same"]
# The key prefix for differences that have no Compose key and appear only in the service's spec.
_SPEC = "spec"
RUNS_AGAIN = "a rollback would run the job again"


@dataclass(frozen=True)
class Change:
    """A changed key. `old` is None if the key was added, and `new` is None if it was removed."""

    key: str
    old: str | None
    new: str | None

    @property
    def is_of_compose(self) -> bool:
        return not self.key.startswith(f"{_SPEC}.")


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

    @property
    def untouched(self) -> bool:
        """Whether the Compose files declare this service, but the deploy neither writes it nor waits for it."""
        return self.declared is not None and self.spec is None


@dataclass(frozen=True)
class DeployPlan:
    """All steps, in the order of a deploy."""

    stack: str
    steps: tuple[Step, ...]
    # For StackRevision.objects.
    objects: tuple[str, ...] = field(default=(), compare=False)

    @property
    def changes(self) -> list[Step]:
        """The steps with changes."""
        return [step for step in self.steps if step.action in ("create", "change", "remove", "refuse")]

    @property
    def digest(self) -> str:
        """A hash of the displayed changes, excluding task counts."""
        shown = [
            (step.kind, step.name, step.action, step.note, [(each.key, each.old, each.new) for each in step.changes])
            for step in self.changes
        ]
        return hashlib.sha256(json.dumps(shown).encode()).hexdigest()

    def with_refusal(self, kind: str, name: str, reason: str) -> DeployPlan:
        """Return the plan with one object marked as refused by the managers."""
        if any((step.kind, step.name, step.action) == (kind, name, "refuse") for step in self.steps):
            return self
        others = tuple(step for step in self.steps if (step.kind, step.name) != (kind, name))
        return replace(self, steps=(*others, Step(kind, name, "refuse", note=reason)))

    def to_message(self) -> StackPlan:
        """Return the message with the parts of the plan that users see."""
        message = StackPlan()
        for step in self.steps:
            added = message.steps.add(
                kind=step.kind,
                name=step.name,
                action=step.action,
                restarts=step.restarts,
                tasks=step.tasks,
                note=step.note,
            )
            for each in step.changes:
                added.differences.add(key=each.key, old=each.old, new=each.new)
        return message

    @classmethod
    def from_message(cls, stack: str, message: StackPlan) -> DeployPlan:
        """A plan that the managers have made; it can be shown, but not executed."""

        def change(each: StackPlan.Difference) -> Change:
            return Change(
                each.key, each.old if each.HasField("old") else None, each.new if each.HasField("new") else None
            )

        def step(each: StackPlan.Step) -> Step:
            changes = tuple(map(change, each.differences))
            return Step(each.kind, each.name, cast(Action, each.action), changes, each.restarts, each.tasks, each.note)

        return cls(stack, tuple(map(step, message.steps)))


# The released name of what `flota.client.stacks.actions.plan` returns.
Plan = DeployPlan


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
    steps: list[Step] = []
    secrets: dict[str, str] = {}
    configs: dict[str, str] = {}
    external = {name for _, name in stack.external}
    network_names = {id: network.spec.annotations.name for id, network in stack_state.all_networks.items()}
    for network in stack.networks:
        steps.append(_network(network.annotations.name, stack_state, stack, network))
    for secret in stack.secrets:
        if secret.generate_length:
            chosen = choose_generated(secret.annotations.name, stack_state.secrets, stack_state.used_secrets)
        else:
            chosen = choose_secret(secret, stack_state.secrets, same_secret)
        secrets[secret.annotations.name] = chosen.name
        steps.append(_file("secret", secret, stack_state.secrets, chosen))
    for config in stack.configs:
        chosen = choose_config(config, stack_state.configs)
        configs[config.annotations.name] = chosen.name
        steps.append(
            _file("config", config, stack_state.configs, chosen, _content(config, stack_state.configs, chosen))
        )
    jobs = run_once(stack.services)
    for service in sorted(stack.services, key=lambda spec: spec.annotations.name):
        spec = with_versions(service, secrets, configs)
        name, existing = spec.annotations.name, stack_state.services.get(spec.annotations.name)
        is_job = name in jobs if existing is None else has_job_mode(existing.spec)
        if is_job and (name in jobs or (existing is not None and may_be_converted(existing.spec))):
            spec = as_job(spec)
        declared, fields = spec if existing is None else adapted(spec, existing.spec, resolve_image), None
        if since is None:
            spec = declared
        else:
            # Record this file's image name, against which the next commit is compared.
            declared.annotations.labels.update(spec.annotations.labels)
            live = None if existing is None else by_names(existing.spec, network_names)
            update = since.update_of(declared, live)
            if update is None and live is not None and name in stack_state.failed_jobs and not since.restores:
                # Writing a failed job runs it again.
                update = Update(live, frozenset())
            if update is None:
                steps.append(Step("service", name, "same", declared=declared))
                continue
            spec, fields = update
        step = _service(spec, stack_state, stack.name, network_names)
        if leaves_jobs and (name in jobs or (is_job and not asks_for_runs(spec))):
            kept = step if step.action == "same" else Step("service", name, "keep", note=RUNS_AGAIN)
            steps.append(replace(kept, declared=declared))
            continue
        if (
            name in jobs
            and not is_job
            and stack_state.converts_to_jobs
            and (step.restarts or name in stack_state.failed_jobs)
        ):
            # The conversion starts a run, so an existing service is converted only when it has to run anyway.
            fields = None if fields is None else fields | differing_fields(spec, as_job(spec))
            spec, declared = as_job(spec), as_job(declared)
            step = _service(spec, stack_state, stack.name, network_names)
        object_id = "" if existing is None else existing.id
        steps.append(replace(step, spec=spec, object_id=object_id, declared=declared, fields=fields))

    def wanted(specs: Iterable[ServiceSpec | NetworkSpec | SecretSpec | ConfigSpec]) -> set[str]:
        return external | {spec.annotations.name for spec in specs}

    left = {
        "service": set(stack_state.services) - wanted(stack.services),
        "network": set(stack_state.networks) - wanted(stack.networks),
        "secret": set(unwanted(stack_state.secrets, wanted(stack.secrets))),
        "config": set(unwanted(stack_state.configs, wanted(stack.configs))),
    }
    pairs = [(kind, name) for kind, names in left.items() for name in sorted(names)]
    own = deployed(stack_state, pairs, revisions)
    for kind, name in pairs:
        if kind == "service":
            is_removable = (undoes_additions or entry(kind, name) in own) and (since is None or since.may_remove(name))
        else:
            is_removable = (
                entry(kind, name) in own and not keep_objects and (kind != "secret" or name not in keep_secrets)
            )
        if is_removable:
            steps.append(_left(kind, name, prune, stack_state))
    own |= {entry("secret", name) for name in secrets.values()} | {entry("config", name) for name in configs.values()}
    return DeployPlan(stack.name, tuple(steps), tuple(sorted(own)))


def plan_update(service: Service, spec: ServiceSpec, networks: Mapping[str, str], tasks: int) -> Step:
    """Plan the update of one service to `spec`. `tasks` is its task count, and `networks` maps ids to names."""
    name = service.spec.annotations.name
    return _service(by_names(spec, networks), StackState(services={name: service}, tasks={name: tasks}), "", networks)


def differences(old: ServiceSpec, new: ServiceSpec, networks: Mapping[str, str]) -> tuple[Change, ...]:
    """The differences between two specs of one service, as Compose keys. `networks` maps ids to names."""

    def keys(spec: ServiceSpec) -> dict[str, Any]:
        more: dict[str, Any] = {"force update": spec.task.force_update} if spec.task.force_update else {}
        return more | service_tree(spec, "", networks, {})

    return _compared(keys(with_defaults(old)), keys(with_defaults(new)))


def _left(kind: str, name: str, prune: bool, deployed: StackState) -> Step:
    if kind == "secret" and is_generated(deployed.secrets[name]):
        return Step(kind, name, "keep", note="it was generated, so only `flota secret rm` removes it")
    if prune:
        tasks = deployed.tasks.get(name, 0) if kind == "service" else 0
        return Step(kind, name, "remove", tasks=tasks, object_id=getattr(deployed, f"{kind}s")[name].id)
    return Step(kind, name, "keep", note="the files do not have it any longer; --prune removes it")


def _network(name: str, deployed: StackState, stack: Stack, spec: Any) -> Step:
    if name not in deployed.networks:
        tree = network_tree(spec, short_name(stack.name, name), stack.name)
        return Step("network", name, "create", _compared({}, tree), spec=spec)
    differing = network_differences(deployed.networks[name].spec, spec)
    if differing:
        note = f"it stays as it is, although the file says something else about {', '.join(differing)}"
        return Step("network", name, "keep", note=note, spec=spec)
    return Step("network", name, "same")


def _file(
    kind: str,
    spec: SecretSpec | ConfigSpec,
    deployed: Mapping[str, Secret] | Mapping[str, Config],
    chosen: Chosen,
    content: tuple[Change, ...] = (),
) -> Step:
    name = spec.annotations.name
    if chosen.exists:
        existing = deployed[chosen.name]
        labels = labels_wanted(spec, existing)
        changes = _compared({"labels": dict(existing.spec.annotations.labels)}, {"labels": labels})
        relabelled = type(spec)(annotations=Annotations(name=chosen.name, labels=labels))
        is_adopted = GENERATED in spec.annotations.labels and GENERATED not in existing.spec.annotations.labels
        note = "it exists, so it keeps its value and none is generated" if is_adopted else ""
        action: Action = "change" if changes else "same"
        return Step(kind, name, action, changes, note=note, spec=relabelled, object_id=existing.id)
    if not chosen.rotates:
        return Step(kind, name, "create", spec=spec)
    version = copy.deepcopy(spec)
    version.annotations.name = chosen.name
    version.annotations.labels[OBJECT] = name
    return Step(kind, name, "change", content, note=f"its content differs: {chosen.name} is made of it", spec=version)


def _content(spec: ConfigSpec, deployed: Mapping[str, Config], chosen: Chosen) -> tuple[Change, ...]:
    """A config's newest and requested content, if both are text."""
    versions = family(spec.annotations.name, deployed.values())
    if not chosen.rotates or not versions:
        return ()
    try:
        change = Change("content", versions[0].spec.data.decode(), spec.data.decode())
    except UnicodeDecodeError:
        return ()
    return (change,) if change.old != change.new else ()


def _service(asked: ServiceSpec, deployed: StackState, stack: str, names: Mapping[str, str]) -> Step:
    name = asked.annotations.name
    existing = deployed.services.get(name)
    if existing is None:
        return Step("service", name, "create", _compared({}, _compose_keys(asked, stack)))
    old, new = with_defaults(by_names(existing.spec, names)), with_defaults(asked)
    # Credentials are never shown.
    old.task.container.registry_auth = new.task.container.registry_auth = ""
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
    changes = _compared(_compose_keys(old, stack), _compose_keys(new, stack))
    if not _restarts(old, new) or asks_for_runs(new) or asks_for_runs(old):
        return Step("service", name, "change", changes or _fields_compared(old, new))
    before, after = _cause_of_restarts(old, new), _cause_of_restarts(new, new)
    if _compose_keys(before, stack) == _compose_keys(after, stack):
        changes += _fields_compared(before, after)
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


# --- trees to key: value ----------------------------------------------------------------------------------------------


def _compose_keys(spec: ServiceSpec, stack: str) -> dict[str, Any]:
    """A service as Compose keys, with the fields that Compose lacks."""
    volumes = {mount.source: tree for mount in mounts_of([spec]) if (tree := _volume(mount, stack))}
    keys: dict[str, Any] = {"volumes of the stack": volumes} if volumes else {}
    keys |= service_tree(spec, stack, {}, {})
    for index, text in enumerate(unsupported(spec)):
        keys[f"note {index + 1}"] = text
    return keys


def _volume(mount: Mount, stack: str) -> dict[str, Any]:
    tree = volume_tree(mount, short_name(stack, mount.source), stack)
    return {key: value for key, value in tree.items() if key in ("driver", "driver_opts", "labels")}


def _fields_compared(old: ServiceSpec, new: ServiceSpec) -> tuple[Change, ...]:
    """Compare the raw specs, for differences without a Compose key: a stack's label and alias, or a list's order."""
    return _compared(*({_SPEC: MessageToDict(spec, preserving_proto_field_name=True)} for spec in (old, new)))


def _compared(old: Mapping[str, Any], new: Mapping[str, Any]) -> tuple[Change, ...]:
    before, after = dict(_flat(old)), dict(_flat(new))
    keys = [*before, *(key for key in after if key not in before)]
    return tuple(
        Change(key, before.get(key), after.get(key)) for key in sorted(keys) if before.get(key) != after.get(key)
    )


# Items of these lists are identified by a key.
_ITEM_KEYS: dict[str, Callable[[Mapping[str, Any]], str]] = {
    "ports": lambda port: f"{port.get('published', '')}:{port['target']}/{port['protocol']}".lstrip(":"),
    "volumes": lambda mount: str(mount["target"]),
    "secrets": lambda reference: str(reference.get("target") or reference["source"]),
    "configs": lambda reference: str(reference.get("target") or reference["source"]),
    "deploy.resources.reservations.generic_resources": lambda each: str(each["discrete_resource_spec"]["kind"]),
}


def _flat(value: Any, path: str = "") -> Iterable[tuple[str, str]]:
    if isinstance(value, Mapping):
        if not value and path:
            yield path, "{}"
        for key, each in value.items():
            yield from _flat(each, f"{path}.{key}" if path else str(key))
    elif isinstance(value, list) and path in _ITEM_KEYS:
        for each in value:
            yield from _flat(each, f"{path}[{_ITEM_KEYS[path](each)}]")
    elif isinstance(value, list):
        yield path, _listed(value)
    else:
        yield path, "true" if value is True else str(value)


def _listed(value: list[Any]) -> str:
    return json.dumps(value, ensure_ascii=False)
