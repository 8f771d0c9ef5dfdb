"""Hides a stack's values from users who may not change the stack, and restores them in a spec that is written back.

The values are those of variables, whatever their names, the contents of configs, and the commands of one-off tasks.
The managers apply this rule to every response (manager/access/redaction.py). Docker's API and the dashboard apply it to
what they read with root's rights. Pure.
"""

from collections.abc import Callable, Iterator, MutableSequence
from typing import Any

from google.protobuf.message import Message

from flota.model.message_parts import PartFinder
from flota.specs.ownership import STACK
from flota.specs.passwords import MASK
from flota.specs.services.command_lines import HIDDEN
from flota.stacks.records import from_config, pack, unpack
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Config, Task
from flota.v1.specs_pb2 import ConfigSpec, ContainerSpec, ServiceSpec
from flota.v1.stack_pb2 import StoredRevision

HIDDEN_CONTENT = MASK.encode()


def hide_values(message: Message, may_change: Callable[[str], bool]) -> None:
    """Hide the values of each stack that `may_change` denies, in place. An empty name means objects of no stack.

    Slow for a message with a stack's revisions.
    """
    for holder in HOLDERS.parts(message):
        if not may_change(_stack_of(holder)):
            _RULES[type(holder)](holder)


def has_hidden_variables(spec: ServiceSpec) -> bool:
    """Whether the spec lacks the value of a variable."""
    return any(line.partition("=")[2] == MASK for _, lines in _variables(spec.task.container) for line in lines)


def restore_variables(container: ContainerSpec, stored: ContainerSpec) -> list[str]:
    """Put the values of `stored` in place of hidden ones. Returns the names of the variables that it lacks."""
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
    for kind in ("pre_start", "post_start", "pre_stop"):
        for index, hook in enumerate(getattr(container, kind)):
            yield f"{kind} {index}", hook.env


def _stack_of(holder: Any) -> str:
    match holder:
        case Task():
            return holder.service_annotations.labels.get(STACK, "")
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


def _hide_in_spec(spec: ServiceSpec) -> None:
    _hide_variables(spec.task.container)


def _hide_in_task(task: Task) -> None:
    container = task.spec.container
    _hide_variables(container)
    if task.HasField("one_off"):
        container.command[:] = [HIDDEN]
        del container.args[:]


def _hide_in_config(spec: ConfigSpec) -> None:
    if (stored := from_config(Config(spec=spec))) is None:
        spec.data = HIDDEN_CONTENT
    else:
        # Every user may read a stack's history.
        _hide_in_revision(stored)
        spec.data = stored.content


def _hide_in_revision(stored: StoredRevision) -> None:
    stored.ClearField("compose")
    if (revision := unpack(stored.content)) is None:
        stored.content = HIDDEN_CONTENT
        return
    revision.ClearField("compose")
    for spec in revision.services:
        _hide_in_spec(spec)
    stored.content = pack(revision)


def _hide_in_followed(stack: FollowedStack) -> None:
    for name in list(stack.spec.variables):
        stack.spec.variables[name] = MASK


# The messages that hold values and name their stack.
_RULES: dict[type[Message], Callable[[Any], None]] = {
    ServiceSpec: _hide_in_spec,
    Task: _hide_in_task,
    ConfigSpec: _hide_in_config,
    StoredRevision: _hide_in_revision,
    FollowedStack: _hide_in_followed,
}
HOLDERS = PartFinder(_RULES)
