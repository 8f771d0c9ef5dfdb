"""The values of templates in a task's spec, the same for workers and managers: those of SwarmKit's template package."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from flota.templates import Row, Strings, Template, TemplateError
from flota.v1.objects_pb2 import Node, Task
from flota.v1.task_states import task_name
from flota.v1.types_pb2 import Platform


@dataclass
class NodeFacts:
    """The node's fields for templates. Id and labels change when it joins or leaves a cluster."""

    id: str
    hostname: str
    platform: Platform
    # The labels that managers know, as in placement constraints.
    labels: Mapping[str, str] = field(default_factory=dict)


def template_data(task: Task, node: NodeFacts, slot: str = "") -> Row:
    """What templates may ask for; `slot` takes the place of the task's."""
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
            "Task": Row({"ID": task.id, "Name": task_name(task), "Slot": slot or str(task.slot or task.node_id)}),
        }
    )


def expand(text: str, task: Task, node: Node | None, slot: str = "") -> str:
    """The text as the task's worker expands it; empty if it would reject the task for it."""
    if "{{" not in text:
        return text
    node = node if node is not None else Node()
    facts = NodeFacts(node.id, node.description.hostname, node.description.platform, node.spec.annotations.labels)
    try:
        return Template(text, literal=True).render(template_data(task, facts, slot))
    except TemplateError:
        return ""
