"""Hides what a program has printed from users who may not read the logs of its stack.

A worker quotes the output of a failed health check, hook, backup command or restore test in an error. A record has the
output in a field, which is cleared. A text without a record is cut at the words that precede every output. Pure.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any

from google.protobuf.message import Message

from flota.specs.access.ownership import STACK
from flota.specs.access.passwords import MASK
from flota.specs.message_parts import PartFinder
from flota.specs.messages.diagnostics import BEFORE_OUTPUT
from flota.specs.messages.status_phrases import diagnostic_of_status
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.diagnostics_pb2 import Diagnostic
from flota.v1.following_pb2 import FollowedStack
from flota.v1.local_pb2 import ListLocalTasksResponse
from flota.v1.objects_pb2 import Config, Service, ServiceRevision, Task
from flota.v1.problems_pb2 import PastProblem, Problem
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackRun, StoredRevision
from flota.v1.store_pb2 import SwarmEvent
from flota.v1.types_pb2 import TaskStatus

_OUTPUT = re.compile(f"({BEFORE_OUTPUT}).+", re.DOTALL)
_ENCODED = re.compile(BEFORE_OUTPUT.encode())
# The serialized field without its length and its one character.
_OUTPUT_TAG = Diagnostic(output="x").SerializeToString()[:-2]
_CONTAINERS = PartFinder([PlainContainer])


def without_output(text: str) -> str:
    """Return the text up to the first output that it quotes."""
    return _OUTPUT.sub(rf"\1{MASK}", text)


def quotes_output(message: Message) -> bool:
    """Whether a record or a text in the message may quote output."""
    encoded = message.SerializeToString()
    return _OUTPUT_TAG in encoded or _ENCODED.search(encoded) is not None


def stack_named_by(part: object) -> str | None:
    """Return the stack that a message belongs to: empty for no stack, and None if the message does not say."""
    match part:
        case Task():
            return part.service_annotations.labels.get(STACK, "")
        case Service() | ServiceRevision() | Config():
            return part.spec.annotations.labels.get(STACK, "")
        case ServiceSpec():
            return part.annotations.labels.get(STACK, "")
        case Problem() | PastProblem() | StackRun() | StoredRevision():
            return part.stack
        case FollowedStack():
            return part.name
        case SwarmEvent():
            return part.attributes.get("stack")
    return None


def hide_output(
    message: Message, may_read: Callable[[str], bool], stack_of: Callable[[Any], str | None] = stack_named_by
) -> None:
    """Hide the output in the message, in place, except in the parts of stacks that `may_read` allows."""
    if not quotes_output(message):
        return
    if (stack := stack_of(message)) is not None and may_read(stack):
        return
    if isinstance(message, TaskStatus) and (record := diagnostic_of_status(message)).output:
        message.error = record.before_output + MASK
    elif isinstance(message, Diagnostic):
        message.ClearField("output")
    for field, value in message.ListFields():
        if isinstance(value, Message):
            hide_output(value, may_read, stack_of)
        elif isinstance(value, str):
            setattr(message, field.name, without_output(value))
        elif field.is_repeated:
            for key in list(value) if isinstance(value, Mapping) else range(len(value)):
                if isinstance(value[key], Message):
                    hide_output(value[key], may_read, stack_of)
                elif isinstance(value[key], str):
                    value[key] = without_output(value[key])


def hide_container_output(response: Message, may_read: Callable[[str], bool]) -> None:
    """Like `hide_output`, for a node's response. Its containers also have the output of their last health checks."""
    hide_output(response, may_read)
    logs = [(one.task, one.health) for one in _CONTAINERS.parts(response) if isinstance(one, PlainContainer)]
    if isinstance(response, ListLocalTasksResponse):
        logs += [
            (task, response.containers[task.id].health) for task in response.tasks if task.id in response.containers
        ]
    for task, health in logs:
        for probe in () if may_read(stack_named_by(task) or "") else health.log:
            probe.output = MASK
