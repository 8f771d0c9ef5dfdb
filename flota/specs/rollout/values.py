"""Reads and writes the values of rollout/settings.py, for flags and Compose files alike."""

import shlex
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from flota.specs.errors import BadValue
from flota.specs.rollout.settings import SETTINGS
from flota.specs.settings import Setting
from flota.specs.syntax import rollout
from flota.specs.syntax.units import duration_message, format_duration, nanoseconds_of, parse_duration
from flota.specs.words import word, words
from flota.v1.releases_pb2 import CanaryConfig
from flota.v1.specs_pb2 import ServiceSpec

# These turn a feature on. Without a value they turn it off, and take its other settings along.
_SWITCHING = ("release_command", "canary", "replicas_max")


class Syntax(NamedTuple):
    """How a value is read and written. `parse` raises BadValue."""

    parse: Callable[[str], Any]
    show: Callable[[Any], str]


def _command(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise BadValue(text, f"it cannot be split into words ({str(error).lower()})") from None


def _count(text: str) -> int:
    if not (text.strip().isascii() and text.strip().isdigit() and len(text) < 10):
        raise BadValue(text, "a whole number such as 2 is needed")
    return int(text)


def _action(text: str) -> int:
    if text.lower() not in (known := words(CanaryConfig.TooFew)):
        raise BadValue(text, f"one of {', '.join(known)} is needed")
    return known[text.lower()]


_SYNTAX: Mapping[str, Syntax] = {
    "COMMAND": Syntax(_command, shlex.join),
    "COUNT": Syntax(_count, str),
    "DURATION": Syntax(
        lambda text: duration_message(parse_duration(text)), lambda value: format_duration(nanoseconds_of(value))
    ),
    "NUMBER": Syntax(rollout.parse_number, rollout.number_text),
    "PERCENT": Syntax(rollout.parse_percent, rollout.percent_text),
    "STEPS": Syntax(rollout.parse_steps, rollout.steps_text),
    "pause|continue|rollback": Syntax(_action, lambda value: word(CanaryConfig.TooFew, value)),
}


def syntax_of(setting: Setting) -> Syntax:
    """That of one of SETTINGS."""
    return _SYNTAX[setting.value]


def set_values(spec: ServiceSpec, values: Mapping[str, Any]) -> None:
    """Set parsed values, by the names of their settings."""
    for setting in (each for each in SETTINGS if each.name in values):
        if setting.name in _SWITCHING and not values[setting.name]:
            spec.ClearField(setting.field.partition(".")[0])  # type: ignore[arg-type]
        else:
            setting.set(spec, values[setting.name])


def texts_of(spec: ServiceSpec) -> Iterator[tuple[Setting, str]]:
    """The settings that the spec has, with their values as users write them."""
    for setting in SETTINGS:
        message, name = setting.place(spec)
        if any(field.name == name for field, _ in message.ListFields()):
            yield setting, syntax_of(setting).show(getattr(message, name))
