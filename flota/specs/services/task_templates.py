"""The data for templates in a task's spec, as in SwarmKit's template package. Shared by workers and managers."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from typing import Any

from flota.specs.task_states import is_maintenance, kind_of_slot, task_name, template_slot
from flota.specs.volumes.implicit import implicit_mounts
from flota.templates import Budget, OverBudget, Row, Strings, Template, TemplateError
from flota.v1.objects_pb2 import Config, Node, Secret, Service, Task, TemplateLimits
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.types_pb2 import Platform

# Returns the secret or config with the given id.
type FindFile = Callable[[str], Secret | Config | None]

# The steps that a task's templates may take together. The leader expands names for every task, on its event loop.
NAME_STEPS = 1000
# A worker expands the other fields on its event loop, and whatever reads or is a secret or config in a thread.
FIELD_STEPS = 20_000
FILE_STEPS = 10_000_000


@dataclass
class NodeFacts:
    """The node's fields for templates. Id and labels change when it joins or leaves a cluster."""

    id: str
    hostname: str
    platform: Platform
    # The node labels stored by the managers, as used in placement constraints.
    labels: Mapping[str, str] = field(default_factory=dict)


def templates_of(spec: TaskSpec, find_file: FindFile) -> Iterator[str]:
    """Yield every text of a task in which templates are expanded."""
    container = spec.container
    yield from (*name_templates(spec), *field_templates(spec))
    ids = (*(secret.secret_id for secret in container.secrets), *(config.config_id for config in container.configs))
    for file in map(find_file, ids):
        if file is not None and file.spec.template_driver:
            yield file.spec.data.decode(errors="replace")


def name_templates(spec: TaskSpec) -> tuple[str, ...]:
    """The templates that managers expand too: the hostname, and what says where a mount's data is."""
    texts = [spec.container.hostname]
    for mount in spec.container.mounts:
        texts += [mount.source, mount.volume_driver.options.get("device", "")]
    return tuple(text for text in texts if "{{" in text)


def field_templates(spec: TaskSpec) -> tuple[str, ...]:
    """The spec's other templates."""
    container = spec.container
    entries = [*container.env, *(entry for step in container.pre_start for entry in step.env)]
    texts = [entry.partition("=")[2] for entry in entries]
    texts += spec.log_driver.options.values()
    for mount in container.mounts:
        options = (value for key, value in mount.volume_driver.options.items() if key != "device")
        texts += [mount.target, *mount.volume_labels.values(), *options]
    return tuple(text for text in texts if "{{" in text)


def takes_at_most(steps: int, templates: tuple[str, ...], task: Task) -> bool:
    """Whether the templates together stay within `steps` for the task, before it has a node."""
    data, budget = template_data(task, NodeFacts("", "", Platform())), Budget(steps)
    try:
        for text in templates:
            # An invalid template is reported elsewhere.
            with suppress(TemplateError):
                Template(text, literal=True).render(data, None, budget)
            budget.spend(0)
    except OverBudget:
        return False
    return True


def exempting(specs: Iterable[ServiceSpec]) -> TemplateLimits:
    """Return limits that do not apply to the templates of these specs."""
    exempt = Counter[bytes]()
    for spec in specs:
        exempt |= _digests((*name_templates(spec.task), *field_templates(spec.task)))
    return TemplateLimits(exempt=sorted(exempt.elements()))


def template_limits(service: Service) -> TemplateLimits:
    """Return the limits for the service's next task."""
    return service.template_limits if service.HasField("template_limits") else exempting([service.spec])


def is_limited(templates: tuple[str, ...], task: Task) -> bool:
    """Whether the task's templates have a limit of steps. Those that an earlier release stored have none."""
    if not task.HasField("template_limits"):
        return False
    exempt = task.template_limits.exempt
    return not (exempt and _digests(templates) <= Counter(exempt))


def _digests(templates: Iterable[str]) -> Counter[bytes]:
    return Counter(sha256(text.encode()).digest()[:12] for text in templates)


def budget_for(steps: int, templates: tuple[str, ...], task: Task) -> Budget | None:
    """Return the budget for one expansion of the task's templates."""
    return Budget(steps) if is_limited(templates, task) else None


@lru_cache(maxsize=64)
def _parsed(text: str) -> Template:
    return Template(text, literal=True)


def template_data(task: Task, node: NodeFacts, slot: str = "") -> Row:
    """Return the fields available to templates. A non-empty `slot` overrides the task's slot."""
    place = str(template_slot(task) or task.node_id)
    name = f"{task.service_annotations.name}.{place}.{task.id}" if is_maintenance(task) else task_name(task)
    return Row(
        {
            "Service": Row(
                {
                    "ID": task.service_id,
                    "Name": task.service_annotations.name,
                    "Labels": Strings(task.service_annotations.labels),
                }
            ),
            "Node": Row(
                {
                    "ID": node.id,
                    "Hostname": node.hostname,
                    "Platform": Row({"OS": node.platform.os, "Architecture": node.platform.architecture}),
                    "Labels": Strings(node.labels),
                }
            ),
            "Task": Row({"ID": task.id, "Name": name, "Slot": slot or place}),
        }
    )


def slice_ends_in(service: Service, slot: int, node_id: str) -> bool:
    """Whether N is the end in `{{slice X N}}` for a new task of the service (slice_meaning.py)."""
    recorded = service.slice_ends
    return recorded.get(str(slot or node_id), recorded.get("", False))


def example_task(service: Service, slot: int = 0, node_id: str = "", spec: ServiceSpec | None = None) -> Task:
    """Return a task for which templates expand as for the slot's next task. `spec` replaces the service's."""
    spec = spec if spec is not None else service.spec
    return Task(
        service_id=service.id,
        service_annotations=spec.annotations,
        spec=spec.task,
        kind=kind_of_slot(slot),
        slot=slot,
        node_id=node_id,
        slice_ends=slice_ends_in(service, slot, node_id),
        template_limits=template_limits(service),
        implicit_mounts=implicit_mounts(service, spec),
    )


def has_former_slice(task: Task) -> bool:
    """Whether N is the end in the task's `{{slice X N}}`. Tasks from before 0.4.0 have no kind."""
    return task.slice_ends or (bool(task.service_id) and not task.kind)


def template_functions(task: Task) -> dict[str, Callable[..., object]]:
    """Return the functions that replace built-in ones in the task's templates."""
    return {"slice": _former_slice} if has_former_slice(task) else {}


def _former_slice(value: Any, *bounds: int) -> object:
    return value[slice(*bounds)] if bounds else value


def expand(text: str, task: Task, node: Node | None, slot: str = "") -> str:
    """Expand the templates in `text` as the task's worker would. Returns "" for an invalid template."""
    if "{{" not in text:
        return text
    node = node if node is not None else Node()
    facts = NodeFacts(node.id, node.description.hostname, node.description.platform, node.spec.annotations.labels)
    names = name_templates(task.spec)
    inputs = _Inputs(template_data(task, facts, slot), template_functions(task))
    templates = names if text in names else (text,)
    return _rendered(templates, inputs, is_limited(templates, task)).get(text, "")


@dataclass(frozen=True)
class _Inputs:
    """All that a template's result depends on besides its text, as the key of a cache."""

    data: Row
    functions: Mapping[str, Callable[..., object]]

    def __hash__(self) -> int:
        return hash((self.data["Service"]["ID"], self.data["Node"]["ID"], *self.data["Task"].values()))


# The leader's loops ask for the same expansion dozens of times.
@lru_cache(maxsize=1024)
def _rendered(templates: tuple[str, ...], inputs: _Inputs, has_limit: bool) -> Mapping[str, str]:
    budget, results = Budget(NAME_STEPS) if has_limit else None, {}
    for text in templates:
        try:
            results[text] = _parsed(text).render(inputs.data, inputs.functions, budget)
        except OverBudget:
            break
        except TemplateError:
            continue
    return results
