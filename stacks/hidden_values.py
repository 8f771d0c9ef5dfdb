"""Hides a stack's values from users who may not change the stack, and restores them in a spec that is written back.

The values are those of variables, whatever their names, the contents of configs, commands, into which a file may have
put a variable, and the password hashes and request headers of routes.
The values of labels are hidden only from users of other stacks: viewers discover services by them.
The managers apply this rule to every response (manager/access/redaction.py). Docker's API and the dashboard apply it to
what they read with root's rights. Pure.
"""

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableMapping, MutableSequence
from typing import Any, NamedTuple

from google.protobuf.message import Message

from flota.specs.access.ownership import STACK
from flota.specs.access.passwords import MASK
from flota.specs.message_parts import PartFinder
from flota.specs.rules.routes import route_key
from flota.specs.services.command_lines import HIDDEN
from flota.specs.stacks.stack_names import allows
from flota.stacks.records import from_config, pack, unpack
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Config, Service, Task
from flota.v1.specs_pb2 import ConfigSpec, ContainerSpec, ServiceSpec
from flota.v1.stack_pb2 import StoredRevision

HIDDEN_CONTENT = MASK.encode()
_HOOKS = ("pre_start", "post_start", "pre_stop")
# The first word of a health check says how it runs.
_KINDS_OF_CHECK = (["CMD"], ["CMD-SHELL"], ["NONE"])


class _Command(NamedTuple):
    """A field that holds a command, as a text or a list of words. `place` names it for users."""

    place: str
    message: Any
    field: str

    @property
    def words(self) -> list[str]:
        value = getattr(self.message, self.field)
        return list(filter(None, [value]) if isinstance(value, str) else value)

    def replace(self, words: list[str]) -> None:
        if isinstance(value := getattr(self.message, self.field), str):
            setattr(self.message, self.field, words[0])
        else:
            value[:] = words

    @property
    def hidden(self) -> list[str]:
        """The words that other users see."""
        kind = self.words[:1] if self.field == "test" and self.words[:1] in _KINDS_OF_CHECK else []
        return kind + [MASK] * (len(self.words) > len(kind))


def hide_values(message: Message, may_change: Callable[[str], bool], stacks: Collection[str] = ()) -> None:
    """Hide the values of each stack that `may_change` denies, in place. An empty name means objects of no stack.

    `stacks` are those that the user is limited to. Slow for a message with a stack's revisions.
    """
    for holder in HOLDERS.parts(message):
        if not may_change(stack := _stack_of(holder)):
            _RULES[type(holder)](holder, not allows(stacks, stack))


def is_own_label(name: str) -> bool:
    """Whether the label is Docker's or flota's. It is never hidden, because it tells what belongs to whom."""
    return name.startswith(("com.docker.", "flota."))


def has_hidden_values(spec: ServiceSpec) -> bool:
    """Whether the spec lacks a value."""
    return bool(restore_values(spec, ServiceSpec()))


def restore_values(spec: ServiceSpec, stored: ServiceSpec) -> list[str]:
    """Put the values of `stored` in place of hidden ones. Returns the names of those that it lacks."""
    unknown = [f"variable {name}" for name in _restore_variables(spec.task.container, stored.task.container)]
    known = {command.place: command for command in _commands(stored)}
    for command in _commands(spec):
        if MASK not in command.words:
            continue
        if command.place in known and known[command.place].hidden == command.words:
            command.replace(known[command.place].words)
        else:
            unknown.append(command.place)
    for labels, before in zip(_labels(spec), _labels(stored), strict=True):
        unknown += [f"label {name}" for name in _restore_entries(labels, before)]
    # A hidden password hash is not restored: the rules for routes refuse it earlier.
    headers = {route_key(route): route.request_headers for route in stored.routes}
    for route in spec.routes:
        names = _restore_entries(route.request_headers, headers.get(route_key(route), {}))
        unknown += [f"header {name}" for name in names]
    return unknown


def _restore_entries(entries: MutableMapping[str, str], stored: Mapping[str, str]) -> list[str]:
    hidden = [name for name in sorted(entries) if entries[name] == MASK]
    entries.update({name: stored[name] for name in hidden if name in stored})
    return [name for name in hidden if name not in stored]


def _restore_variables(container: ContainerSpec, stored: ContainerSpec) -> list[str]:
    known = {(place, line.partition("=")[0]): line for place, lines in _variables(stored) for line in lines}
    unknown = []
    for place, lines in _variables(container):
        for index, line in enumerate(lines):
            name, _, value = line.partition("=")
            if value == MASK and (place, name) in known:
                lines[index] = known[place, name]
            elif value == MASK:
                unknown.append(name)
    return unknown


def _variables(container: ContainerSpec) -> Iterator[tuple[str, MutableSequence[str]]]:
    """Yield the variables of the container and of each hook, with a name for their place."""
    yield "", container.env
    for kind in _HOOKS:
        for index, hook in enumerate(getattr(container, kind)):
            yield f"{kind} {index}", hook.env


def _commands(spec: ServiceSpec) -> Iterator[_Command]:
    yield from _container_commands(spec.task.container)
    yield _Command("the release command", spec.release, "command")
    for number, plan in enumerate(spec.backups, 1):
        for field in ("before", "after", "verify_command"):
            yield _Command(f"`{field}` of backup plan {number}", plan, field)


def _container_commands(container: ContainerSpec) -> Iterator[_Command]:
    yield _Command("the entrypoint", container, "command")
    yield _Command("the command", container, "args")
    yield _Command("the health check", container.healthcheck, "test")
    for kind in _HOOKS:
        for number, hook in enumerate(getattr(container, kind), 1):
            yield _Command(f"hook {number} of {kind}", hook, "command")


def _labels(spec: ServiceSpec) -> tuple[MutableMapping[str, str], ...]:
    return spec.annotations.labels, spec.task.container.labels


def _stack_of(holder: Any) -> str:
    match holder:
        case Task():
            return holder.service_annotations.labels.get(STACK, "")
        case PlainContainer():
            return _stack_of(holder.task)
        case Service():
            return _stack_of(holder.spec)
        case StoredRevision():
            return holder.stack
        case FollowedStack():
            return holder.name
    return str(holder.annotations.labels.get(STACK, ""))


def _hide_variables(container: ContainerSpec) -> None:
    for _, lines in _variables(container):
        for index, line in enumerate(lines):
            name, has_value, _ = line.partition("=")
            if has_value:
                lines[index] = f"{name}={MASK}"


def _hide_commands(commands: Iterable[_Command]) -> None:
    for command in commands:
        if command.words:
            command.replace(command.hidden)


def _hide_labels(*all_labels: MutableMapping[str, str]) -> None:
    for labels in all_labels:
        for name in [name for name in labels if not is_own_label(name)]:
            labels[name] = MASK


def _hide_in_spec(spec: ServiceSpec, with_labels: bool) -> None:
    _hide_variables(spec.task.container)
    _hide_commands(_commands(spec))
    for route in spec.routes:
        route.users[:] = [f"{user.partition(':')[0]}:{MASK}" for user in route.users]
        # An empty value removes the header.
        route.request_headers.update({name: MASK for name, value in route.request_headers.items() if value})
    if with_labels:
        _hide_labels(*_labels(spec))


def _hide_in_task(task: Task, with_labels: bool) -> None:
    container = task.spec.container
    _hide_variables(container)
    _hide_commands(_container_commands(container))
    if with_labels:
        _hide_labels(task.service_annotations.labels, container.labels)
    if task.HasField("one_off"):
        container.command[:] = [HIDDEN]
        del container.args[:]


def _hide_in_service(service: Service, with_labels: bool) -> None:
    _hide_commands([_Command("", one, "command") for one in (service.earlier_release, service.release_without_volumes)])


def _hide_in_container(container: PlainContainer, with_labels: bool) -> None:
    _hide_commands([_Command("", container.prepared.healthcheck, "test")])
    if container.asked:
        # `docker inspect` prefers these parts of the request to the task's spec.
        asked = json.loads(container.asked)
        for name in ("Cmd", "Healthcheck"):
            asked.get("Config", {}).pop(name, None)
        container.asked = json.dumps(asked).encode()


def _hide_in_config(spec: ConfigSpec, with_labels: bool) -> None:
    if (stored := from_config(Config(spec=spec))) is None:
        spec.data = HIDDEN_CONTENT
    else:
        # Every user may read a stack's history.
        _hide_in_revision(stored, with_labels)
        spec.data = stored.content


def _hide_in_revision(stored: StoredRevision, with_labels: bool) -> None:
    stored.ClearField("compose")
    if (revision := unpack(stored.content)) is None:
        stored.content = HIDDEN_CONTENT
        return
    revision.ClearField("compose")
    for spec in revision.services:
        _hide_in_spec(spec, with_labels)
    stored.content = pack(revision)


def _hide_in_followed(stack: FollowedStack, with_labels: bool) -> None:
    for name in list(stack.spec.variables):
        stack.spec.variables[name] = MASK


# The messages that hold values and name their stack.
_RULES: dict[type[Message], Callable[[Any, bool], None]] = {
    ServiceSpec: _hide_in_spec,
    Service: _hide_in_service,
    Task: _hide_in_task,
    PlainContainer: _hide_in_container,
    ConfigSpec: _hide_in_config,
    StoredRevision: _hide_in_revision,
    FollowedStack: _hide_in_followed,
}
HOLDERS = PartFinder(_RULES)
