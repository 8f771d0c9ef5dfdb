"""The data for templates in a task's spec, as in SwarmKit's template package. Shared by workers and managers."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from flota.model.task_states import is_maintenance, kind_of_slot, task_name, template_slot
from flota.templates import Row, Strings, Template, TemplateError
from flota.templates.work import TooMuchWork, Work
from flota.v1.objects_pb2 import Config, Node, Secret, Service, Task
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.types_pb2 import Platform

# Returns the secret or config with the given id.
FindFile = Callable[[str], Secret | Config | None]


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
    yield from (container.hostname, *container.env, *spec.log_driver.options.values())
    for step in container.pre_start:
        yield from step.env
    for mount in container.mounts:
        yield from (mount.source, mount.target, *mount.volume_labels.values(), *mount.volume_driver.options.values())
    ids = (*(secret.secret_id for secret in container.secrets), *(config.config_id for config in container.configs))
    for file in map(find_file, ids):
        if file is not None and file.spec.template_driver:
            yield file.spec.data.decode(errors="replace")


def takes_at_most(steps: int, templates: Iterable[str], labels: Mapping[str, str]) -> bool:
    """Whether the templates together stay within `steps` in every task of a service with these labels."""
    work = Work(steps, labels)
    for text in templates:
        try:
            work.add(Template(text, literal=True).nodes)
        except TemplateError:
            # An invalid template in a secret or config fails on the worker, before any step.
            continue
        except TooMuchWork:
            return False
    return True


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
    return _rendered(text, _Inputs(template_data(task, facts, slot), template_functions(task)))


@dataclass(frozen=True)
class _Inputs:
    """All that a template's result depends on besides its text, as the key of a cache."""

    data: Row
    functions: Mapping[str, Callable[..., object]]

    def __hash__(self) -> int:
        return hash((self.data["Service"]["ID"], self.data["Node"]["ID"], *self.data["Task"].values()))


# The leader's loops ask for the same expansion dozens of times.
@lru_cache(maxsize=64)
def _rendered(text: str, inputs: _Inputs) -> str:
    try:
        return Template(text, literal=True).render(inputs.data, inputs.functions)
    except TemplateError:
        return ""
