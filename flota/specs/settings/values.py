"""Converts the value of a setting between text and its field. Flags, Compose files and `inspect --pretty` share this.

The value of an enum, or of a boolean with words such as on|off, is its word.
"""

import re
import shlex
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.duration_pb2 import Duration

from flota.specs.defaults import PARALLELISM
from flota.specs.errors import BadValue, did_you_mean
from flota.specs.messages.enum_names import words_of
from flota.specs.services.health_checks import parse_http_target
from flota.specs.settings.row import Setting
from flota.specs.syntax import rollout, units
from flota.specs.syntax.ports import port_number
from flota.specs.syntax.units import duration_message, format_duration, nanoseconds_of, parse_duration
from flota.specs.syntax.wait_for_ports import AUTO, parse_wait_for_ports
from flota.specs.volumes.copy_rules import MAX_COPIES
from flota.v1.specs_pb2 import LostAfter


def _lost_after(text: str) -> LostAfter | None:
    """Parse a duration, or never. Return None for "default" or an empty text. Raises BadValue."""
    if text in ("", "default"):
        return None
    if text == "never":
        return LostAfter(never=True)
    try:
        return LostAfter(duration=duration_message(parse_duration(text)))
    except BadValue:
        raise BadValue(text, "a duration such as 30s or 5m is needed, or never, or default") from None


def _lost_after_text(lost_after: LostAfter | None) -> str:
    """The inverse of `_lost_after`."""
    lost_after = lost_after or LostAfter()
    if lost_after.never:
        return "never"
    return format_duration(nanoseconds_of(lost_after.duration)) if lost_after.HasField("duration") else "default"


class Syntax(NamedTuple):
    """How a value is parsed and printed. `parse` raises BadValue, and returns None to clear the field."""

    parse: Callable[[Any], Any]
    show: Callable[[Any], str] = str


def split_words(text: str) -> list[str]:
    """Split a command line as a shell would. Raises BadValue."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise BadValue(text, f"it cannot be split into words ({str(error).lower()})") from None


def _unchanged(value: Any) -> Any:
    return value


def _duration(text: str) -> Duration:
    return units.duration_message(units.parse_duration(text))


def _duration_text(duration: Duration) -> str:
    return units.format_duration(units.nanoseconds_of(duration))


def _count(text: str) -> int:
    if not (text.strip().isascii() and text.strip().isdigit() and len(text) < 10):
        raise BadValue(text, "a whole number such as 2 is needed")
    return int(text)


def _copies(text: str) -> int:
    if not re.fullmatch("[1-9][0-9]{0,5}", text):
        raise BadValue(text, f"copies may be from 1 to {MAX_COPIES}, the home included")
    return int(text)


def _http_target(text: str) -> str:
    if text:
        parse_http_target(text)
    return text


def _not_negative(number: int) -> int:
    if number < 0:
        raise BadValue(number, "it cannot be negative")
    return number


def _at_least(lowest: int) -> Syntax:
    def parse(number: int) -> int:
        if number < lowest:
            raise BadValue(number, f"{lowest} or more is needed")
        return number

    return Syntax(parse)


def _ratio(value: float | str) -> float:
    if not 0 <= float(value) <= 1:
        raise BadValue(value, "a share from 0 to 1 is needed")
    return float(value)


def _swappiness(number: int) -> int | None:
    if not -1 <= number <= 100:
        raise BadValue(number, "0 to 100 is needed, or -1 for the kernel's default")
    return None if number == -1 else number


_TEXT = Syntax(_unchanged)
WAIT_FOR_PORTS = Syntax(parse_wait_for_ports, lambda text: text or AUTO)
# Keyed by a setting's `syntax`, or else by its `value`. Click has already converted INTEGER and FLOAT to numbers.
_SYNTAXES: Mapping[str, Syntax] = {
    "": Syntax(_unchanged, lambda _: "true"),
    "0 or more": _at_least(0),
    "1 or more": _at_least(1),
    "COMMAND": Syntax(split_words, shlex.join),
    "COPIES": Syntax(_copies),
    "COUNT": Syntax(_count),
    "CPUS": Syntax(units.parse_cpus, units.format_cpus),
    "DURATION": Syntax(_duration, _duration_text),
    "DURATION|never": Syntax(_lost_after, _lost_after_text),
    "FLOAT": Syntax(_ratio, lambda ratio: f"{round(ratio, 6):g}"),
    "INTEGER": Syntax(_not_negative),
    "MODE": Syntax(lambda text: units.octal_mode(text, text), "{:04o}".format),
    "NUMBER": Syntax(rollout.parse_number, rollout.number_text),
    "PERCENT": Syntax(rollout.parse_percent, rollout.percent_text),
    "PORT": Syntax(lambda text: port_number(text, text, zero=True)),
    "SIZE": Syntax(units.parse_size),
    "STEPS": Syntax(rollout.parse_steps, rollout.steps_text),
    "auto|none|PORTS": WAIT_FOR_PORTS,
    "command line": Syntax(split_words, shlex.join),
    "domain without dots": Syntax(lambda text: text.strip(".")),
    "duration or never": Syntax(lambda text: None if text in ("", "0") else _duration(text), _duration_text),
    "health command": Syntax(lambda text: ["CMD-SHELL", text] if text else [], " ".join),
    "http target": Syntax(_http_target),
    "optional duration": Syntax(
        lambda text: _duration(text) if text and units.parse_duration(text) else None, _duration_text
    ),
    "port or none": Syntax(lambda text: port_number(text, text, zero=True) if text else None),
    "process limit": Syntax(_not_negative),
    "signed": Syntax(_unchanged),
    "size or unlimited": Syntax(lambda text: -1 if text == "-1" else units.parse_size(text)),
    "swappiness": Syntax(_swappiness),
    **dict.fromkeys(("batch size", "task count"), Syntax(_not_negative)),
}


def syntax_of(setting: Setting) -> Syntax:
    """The parser and printer of a setting's values."""
    if setting.syntax:
        return _SYNTAXES[setting.syntax]
    if len(choices := setting.choices) > 1:

        def choose(text: str) -> str:
            if text.lower() not in choices:
                raise BadValue(text, f"one of {', '.join(choices)} is needed{did_you_mean(text, choices)}")
            return text.lower()

        return Syntax(choose)
    return _SYNTAXES.get(setting.value, _TEXT)


def not_one_of(setting: Setting, value: object) -> str:
    """Return the error text for a value outside the setting's choices. The text includes the setting's name."""
    allowed = ", ".join(setting.choices)
    return f"the {setting.title or setting.name} {value!r} is not {'one of ' * (len(setting.choices) > 1)}{allowed}"


def assign(setting: Setting, spec: Any, value: Any) -> None:
    """Replace the setting's field with a parsed value. Raises ValueError if a number does not fit the field."""
    top = setting.field.partition(".")[0]
    if setting.clears_parent and not value:
        spec.ClearField(top)
        return
    if top in ("update", "rollback") and not spec.HasField(top):
        # In these messages parallelism 0 means all tasks at once, so the default must be written out.
        getattr(spec, top).parallelism = PARALLELISM
    message, name = setting.place(spec)
    field = message.DESCRIPTOR.fields_by_name[name]
    if field.message_type is not None and value is True:
        getattr(message, name).SetInParent()
        return
    message.ClearField(name)
    if value is not None and value is not False:
        stored = _words(setting, field)[value] if _has_words(setting, field) else value
        message.MergeFrom(type(message)(**{name: stored}))


def value_of(setting: Setting, spec: Any) -> Any:
    """The setting's value in `spec`; None if it is not set."""
    *parents, name = setting.field.split(".")
    message = spec
    for parent in parents:
        if not message.HasField(parent):
            return None
        message = getattr(message, parent)
    field, value = message.DESCRIPTOR.fields_by_name[name], getattr(message, name)
    # For a setting with a default, zero counts as set: parallelism 0 means all tasks.
    if not (message.HasField(name) if field.has_presence else value or setting.default):
        return None
    if _has_words(setting, field):
        # A value of a newer release is shown as its number.
        return next((word for word, each in _words(setting, field).items() if each == value), str(value))
    return value


def text_of(setting: Setting, spec: Any) -> str | None:
    """The setting's value as users write it; None if it is not set."""
    value = value_of(setting, spec)
    return None if value is None else syntax_of(setting).show(value)


def _has_words(setting: Setting, field: FieldDescriptor) -> bool:
    return bool(setting.choices) and field.type != FieldDescriptor.TYPE_STRING


def _words(setting: Setting, field: FieldDescriptor) -> Mapping[str, Any]:
    """Map the setting's choices to field values. For a boolean field, the last choice means true."""
    if field.enum_type is not None:
        return words_of(field.enum_type)
    return {word: word == setting.choices[-1] for word in setting.choices}
