"""The data for templates in a task's spec, as in SwarmKit's template package. Shared by workers and managers."""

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
    # The node labels stored by the managers, as used in placement constraints.
    labels: Mapping[str, str] = field(default_factory=dict)


def template_data(task: Task, node: NodeFacts, slot: str = "") -> Row:
    """Return the fields available to templates. A non-empty `slot` overrides the task's slot."""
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
    """Expand the templates in `text` as the task's worker would. Returns "" for an invalid template."""
    if "{{" not in text:
        return text
    node = node if node is not None else Node()
    facts = NodeFacts(node.id, node.description.hostname, node.description.platform, node.spec.annotations.labels)
    try:
        return Template(text, literal=True).render(template_data(task, facts, slot))
    except TemplateError:
        return ""
