"""Expands templates in specs for one task: {{.Service.Name}}, {{.Task.Slot}}, {{.Node.Hostname}} ….

They are allowed in env, hostname and mounts, and in the content of secrets and configs made with --template-driver
golang, where `env`, `secret` and `config` also work. The available fields are those of SwarmKit's template package.

An environment variable may use `secret` too. `expanded` leaves such a variable unexpanded, because the expanded task is
shown to users, sent to log collectors and committed to images. `with_secrets` fills in the secrets, and only the
container gets its result.
"""

from collections.abc import Callable, Mapping
from functools import partial
from urllib.parse import quote

from flota.specs.ids import container_id
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.error_texts import shortened
from flota.specs.networks.network_options import HOST
from flota.specs.services.secret_variables import secrets_in
from flota.specs.services.task_templates import (
    FIELD_STEPS,
    FILE_STEPS,
    NAME_STEPS,
    budget_for,
    field_templates,
    name_templates,
    template_data,
    template_functions,
)
from flota.specs.services.task_templates import NodeFacts as NodeFacts
from flota.templates import Budget, OverBudget, Template, TemplateError, UnknownFunction, to_text
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.container import BadContainer, PlacedFile
from flota.worker.tasks.secret_files import SecretFiles

_MARK = "{{"
_HIDDEN = "it fails on a value that may be secret, so the reason is not shown"
# The size of NAME=VALUE in bytes at which execve fails: the kernel's MAX_ARG_STRLEN.
_TOO_LARGE_VARIABLE = 128 << 10
_READ_THE_FILE = Diagnostic("; read the file instead", Reason.EXPLAINED)


def expanded(task: Task, node: NodeFacts) -> Task:
    """A copy of the task with templates expanded, and always with a hostname. Raises BadContainer."""
    result = Task()
    result.CopyFrom(task)
    container = result.spec.container
    if not container.hostname:
        # As in Docker, use the container id's prefix, or the node's hostname when on the host network.
        on_host = container.uts == "host" or any(attachment.network_id == HOST for attachment in task.networks)
        container.hostname = node.hostname if on_host else container_id(task.id)[:12]
    # In a standalone container {{…}} is literal text, often another program's template.
    names, fields = name_templates(task.spec), field_templates(task.spec)
    if not task.service_id or not (names or fields):
        return result
    within = partial(_render, template_data(task, node), template_functions(task))
    render_name = partial(within, budget_for(NAME_STEPS, names, task))
    render = partial(within, budget_for(FIELD_STEPS, fields, task))
    container.hostname = render_name("hostname", container.hostname)
    for index, entry in enumerate(container.env):
        name, equals, value = entry.partition("=")
        if not secrets_in(value):
            container.env[index] = name + equals + render(f"environment variable {name}", value)
    for mount in container.mounts:
        _expand_mount(mount, render_name, render)
    return result


def as_it_runs(task: Task, node: NodeFacts) -> Task:
    """Like `expanded`, for display. An invalid template is left unexpanded instead of raising an error."""
    try:
        return expanded(task, node)
    except BadContainer:
        copy = Task()
        copy.CopyFrom(task)
        return copy


def with_secrets(assigned: Task, task: Task, node: NodeFacts, payloads: SecretFiles) -> Task:
    """Return `task`, the expanded form of `assigned`, with secret values in its variables. Never store or show it.

    Raises BadContainer, and ContainerError if a secret has not arrived yet.
    """
    # Search `assigned`: in `task`, a substituted label or hostname could look like a reference to a secret.
    entries = (entry.partition("=") for entry in assigned.spec.container.env)
    templates = [(index, name, value) for index, (name, _, value) in enumerate(entries) if secrets_in(value)]
    if not templates or not task.service_id:
        return task

    budget = Budget(FILE_STEPS)

    def inner_secret(target: str) -> str:
        return _text(target, payloads.secret(task, target))

    def render_secret(what: str, text: str) -> str:
        return _render_confidential(what, text, task, node, payloads, inner_secret, budget)

    def secret(target: str) -> str:
        return _text(target, payloads.secret(task, target, render_secret))

    result = Task()
    result.CopyFrom(task)
    for index, name, template in templates:
        what = f"environment variable {name}"
        variable = f"{name}={_render_confidential(what, template, task, node, payloads, secret, budget)}"
        if "\0" in variable:
            raise BadContainer(f"invalid {what}: its secret contains a NUL character" + _READ_THE_FILE)
        if len(variable.encode()) >= _TOO_LARGE_VARIABLE:
            limit = f"{_TOO_LARGE_VARIABLE >> 10}KiB"
            raise BadContainer(f"invalid {what}: with its secret it has {limit} or more" + _READ_THE_FILE)
        result.spec.container.env[index] = variable
    return result


def _text(target: str, content: bytes) -> str:
    """Decode a secret for use in a variable, removing the final newline that `echo` and editors add."""
    try:
        return content.decode().removesuffix("\n")
    except UnicodeDecodeError:
        raise BadContainer(f"secret {target!r} is used in a variable and is not UTF-8 text") from None


def files_of(task: Task, node: NodeFacts, payloads: SecretFiles) -> tuple[PlacedFile, ...]:
    """The secrets and configs of an expanded task. Raises BadContainer, ContainerError."""
    budget = Budget(FILE_STEPS)
    return payloads.files(task, lambda what, text: render_payload(what, text, task, node, payloads, budget))


def render_payload(
    what: str, text: str, task: Task, node: NodeFacts, payloads: SecretFiles, budget: Budget | None = None
) -> str:
    """Render a templated secret or config for the expanded `task`. `what` names it in errors. Raises BadContainer."""

    def secret(target: str) -> str:
        return payloads.secret(task, target).decode(errors="replace")

    return _render_confidential(what, text, task, node, payloads, secret, budget)


def _render_confidential(
    what: str,
    text: str,
    task: Task,
    node: NodeFacts,
    payloads: SecretFiles,
    secret: Callable[[str], str],
    budget: Budget | None,
) -> str:
    """Render a template that may read secrets.

    Users with the viewer role can read task errors. Error details are therefore hidden once the template has read a
    secret or a variable.
    """
    variables = dict(entry.partition("=")[::2] for entry in task.spec.container.env)
    values: list[str] = []

    def remembered(value: str) -> str:
        values.append(value)
        return value

    functions: dict[str, Callable[..., object]] = {
        **template_functions(task),
        "env": lambda name: remembered(variables.get(name, "")),
        "secret": lambda target: remembered(secret(target)),
        "config": lambda target: payloads.config(task, target).decode(errors="replace"),
        "urlencode": lambda value: quote(to_text(value), safe=""),
    }
    try:
        return Template(text, literal=True).render(template_data(task, node), functions, budget)
    except TemplateError as error:
        is_safe = not values or isinstance(error, UnknownFunction | OverBudget)
        raise BadContainer(f"invalid template in {what}: {shortened(str(error)) if is_safe else _HIDDEN}") from None


def _expand_mount(mount: Mount, render_name: Callable[[str, str], str], render: Callable[[str, str], str]) -> None:
    where = f"mount {mount.target}"
    mount.source = render_name(f"source of {where}", mount.source)
    mount.target = render(f"target of {where}", mount.target)
    for key, text in list(mount.volume_labels.items()):
        mount.volume_labels[key] = render(f"{key} of {where}", text)
    for key, text in list(mount.volume_driver.options.items()):
        mount.volume_driver.options[key] = (render_name if key == "device" else render)(f"{key} of {where}", text)


def _render(
    data: Mapping[str, object],
    functions: Mapping[str, Callable[..., object]],
    budget: Budget | None,
    what: str,
    text: str,
) -> str:
    if _MARK not in text:
        return text
    try:
        return Template(text, literal=True).render(data, functions, budget)
    except TemplateError as error:
        # Every user can read a task's error, so it does not quote the text, which may be a variable's value.
        raise BadContainer(f"invalid template in {shortened(what)}: {shortened(str(error))}") from None
