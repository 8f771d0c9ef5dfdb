"""Expands templates in specs for one task: {{.Service.Name}}, {{.Task.Slot}}, {{.Node.Hostname}} ….

They are allowed in env, hostname and mounts, and in the content of secrets and configs made with --template-driver
golang, where `env`, `secret` and `config` also work. The available fields are those of SwarmKit's template package.
"""

from collections.abc import Mapping

from flota.specs.services.task_templates import NodeFacts as NodeFacts
from flota.specs.services.task_templates import template_data
from flota.templates import Template, TemplateError
from flota.v1.ids import container_id
from flota.v1.network_options import HOST
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ContainerSpec
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.container import BadContainer
from flota.worker.tasks.secret_files import SecretFiles

_MARK = "{{"


def expanded(task: Task, node: NodeFacts) -> Task:
    """A copy of the task with templates expanded, and always with a hostname. Raises BadContainer."""
    result = Task()
    result.CopyFrom(task)
    container = result.spec.container
    if not container.hostname:
        # As in Docker: the beginning of the container's id, or the node's hostname on the network host.
        on_host = container.uts == "host" or any(attachment.network_id == HOST for attachment in task.networks)
        container.hostname = node.hostname if on_host else container_id(task.id)[:12]
    # In a container without a service {{…}} is text, often another program's template.
    if not task.service_id or not _has_templates(container):
        return result
    data = template_data(task, node)
    container.hostname = _render("hostname", container.hostname, data)
    for index, entry in enumerate(container.env):
        name, equals, value = entry.partition("=")
        container.env[index] = name + equals + _render(f"environment variable {name}", value, data)
    for mount in container.mounts:
        _expand_mount(mount, data)
    return result


def as_it_runs(task: Task, node: NodeFacts) -> Task:
    """As `expanded`, for display: a template that cannot be expanded stays as it is, since no task runs with it."""
    try:
        return expanded(task, node)
    except BadContainer:
        copy = Task()
        copy.CopyFrom(task)
        return copy


def render_payload(what: str, text: str, task: Task, node: NodeFacts, payloads: SecretFiles) -> str:
    """The content of a secret or config (`what`, for users) for `task`, which is expanded. Raises BadContainer."""
    variables = dict(entry.partition("=")[::2] for entry in task.spec.container.env)
    functions = {
        "env": lambda name: variables.get(name, ""),
        "secret": lambda target: payloads.secret(task, target).decode(errors="replace"),
        "config": lambda target: payloads.config(task, target).decode(errors="replace"),
    }
    try:
        return Template(text, literal=True).render(template_data(task, node), functions)
    except TemplateError as error:
        raise BadContainer(f"invalid template in {what}: {error}") from None


def _has_templates(container: ContainerSpec) -> bool:
    texts = [container.hostname, *container.env]
    for mount in container.mounts:
        texts += [mount.source, mount.target, *mount.volume_labels.values(), *mount.volume_driver.options.values()]
    return any(_MARK in text for text in texts)


def _expand_mount(mount: Mount, data: Mapping[str, object]) -> None:
    where = f"mount {mount.target}"
    mount.source = _render(f"source of {where}", mount.source, data)
    mount.target = _render(f"target of {where}", mount.target, data)
    for texts in (mount.volume_labels, mount.volume_driver.options if mount.HasField("volume_driver") else {}):
        for key in list(texts):
            texts[key] = _render(f"{key} of {where}", texts[key], data)


def _render(what: str, text: str, data: Mapping[str, object]) -> str:
    if _MARK not in text:
        return text
    try:
        return Template(text, literal=True).render(data)
    except TemplateError as error:
        raise BadContainer(f"invalid template {text!r} in {what}: {error}") from None
