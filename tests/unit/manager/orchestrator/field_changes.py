"""Describes how a decision changes a stored object, as in `released_at=now proven; clears standby`.

`FIELD=VALUE` is a new value, a bare `FIELD` is a flag that is now set, and the fields after `clears` are no longer set.
The decision log, status messages and the version of a prefetch are left out.
"""

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from flota.manager.orchestrator.service_decision import decide
from flota.specs.task_states import slot_name
from tests.unit.manager.orchestrator.situations import Situation
from tests.unit.manager.orchestrator.traits import time_in_words


def leaves(message, parents=()):
    """Yield the path of each field that is set, and the text that follows its name."""
    for field, value in message.ListFields():
        path = (*parents, field.name)
        if field.name in ("decisions", "message") or path[-2:] == ("prefetch", "spec_version"):
            continue
        if isinstance(value, Timestamp):
            yield path, f"={time_in_words(value.seconds)}"
        elif isinstance(value, Duration):
            yield path, f"={value.ToJsonString()}"
        elif field.name == "slot":
            yield path, f"={slot_name(value)}"
        elif field.name == "recent":
            yield path, "=" + ",".join(map(time_in_words, value))
        elif field.name.endswith(("spec_version", "job_iteration")):
            yield path, f"={value.index}"
        elif isinstance(value, Message):
            yield from leaves(value, path)
        elif field.enum_type:
            prefix = field.enum_type.values[0].name.rpartition("_")[0] + "_"
            yield path, "=" + field.enum_type.values_by_number[value].name.removeprefix(prefix)
        elif field.message_type:
            yield path, "=1-entry" if len(value) == 1 else f"={len(value)}-entries"
        else:
            yield path, "" if value is True else f"={value}"


def _name(path: tuple[str, ...]) -> str:
    """Return a field's name, with its parent's where it would be unclear alone."""
    is_unclear = "set_aside" in path or path[-1] in ("condition", "test")
    return ".".join(path[-2:]) if is_unclear else path[-1]


def changes(before, after) -> str:
    old = dict(leaves(before))
    new = dict(leaves(after))
    parts = []
    if changed := sorted(_name(path) + value for path, value in new.items() if old.get(path) != value):
        parts.append(" ".join(changed))
    if cleared := sorted(map(_name, old.keys() - new.keys())):
        parts.append("clears " + " ".join(cleared))
    return "; ".join(parts)


def written(case: Situation, kind):
    """Return the objects of this kind that the orchestrator's next decision for `web` updates."""
    return [obj for group in decide("web", case.world).groups for obj in group.update if isinstance(obj, kind)]
