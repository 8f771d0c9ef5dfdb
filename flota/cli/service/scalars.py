"""Flags that set one field, by the tables of specs/settings.py and options.py; omitted flags change nothing."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from google.protobuf.duration_pb2 import Duration

from flota.cli.failures import BadFlag
from flota.cli.service.options import OWN_VALUES, VALUES
from flota.cli.service.values import split_words
from flota.specs.errors import BadValue, did_you_mean
from flota.specs.settings import SWITCHES, Setting
from flota.specs.syntax.lost_after import parse_lost_after
from flota.specs.syntax.units import duration_message, parse_cpus, parse_duration, parse_size
from flota.specs.words import words_of
from flota.stacks.encodings import decoded
from flota.v1.specs_pb2 import ServiceSpec

Reader = Callable[[Any], Any]


def _duration(text: str) -> Duration:
    return duration_message(parse_duration(text))


def _swap(text: str) -> int:
    return -1 if text == "-1" else parse_size(text)


def choice(values: Mapping[str, Any]) -> Reader:
    """A parser for a fixed set of words."""

    def read(text: str) -> Any:
        if text.lower() not in values:
            raise BadValue(text, f"one of {', '.join(values)} is needed{did_you_mean(text, values)}")
        return values[text.lower()]

    return read


def _ratio(value: float) -> float:
    if not 0 <= value <= 1:
        raise BadValue(value, "a share from 0 to 1 is needed")
    return value


def _same(value: Any) -> Any:
    return value


def _not_negative(value: int) -> int:
    if value < 0:
        raise BadValue(value, "it cannot be negative")
    return value


def _swappiness(value: int) -> int | None:
    if value == -1:
        return None
    if not 0 <= value <= 100:
        raise BadValue(value, "0 to 100 is needed, or -1 for the kernel's default")
    return value


def _content(path: str) -> str:
    """The file's content; empty without a name, which removes the profile."""
    try:
        return decoded(Path(path).read_bytes()) if path else ""
    except (OSError, UnicodeDecodeError) as error:
        raise BadValue(path, f"the file cannot be read: {getattr(error, 'strerror', None) or error}") from None


# Parsers by what the flag takes; other values are texts.
_READERS: Mapping[str, Reader] = {
    "COMMAND": split_words,
    "CPUS": parse_cpus,
    "DURATION": _duration,
    "FILE": _content,
    "FLOAT": _ratio,
    "INTEGER": _not_negative,
    "SIZE": parse_size,
}
_OWN_READERS: Mapping[str, Reader] = {
    "lost_after": parse_lost_after,
    "time_limit": lambda text: _duration(text) if text and parse_duration(text) else None,
    "memory_swap": _swap,
    "memory_swappiness": _swappiness,
    "sleep_after": lambda text: None if text in ("", "0") else _duration(text),
}


def _reader(setting: Setting) -> Reader:
    if setting.name in _OWN_READERS:
        return _OWN_READERS[setting.name]
    if setting.allowed:
        return _same  # The managers' rule says what is allowed.
    if "|" not in setting.value:
        return _READERS.get(setting.value, _same)
    choices = setting.value.split("|")
    message, name = setting.place(ServiceSpec())
    field = message.DESCRIPTOR.fields_by_name[name]
    if field.enum_type is None:
        return choice(dict(zip(choices, (False, True), strict=True)))
    return choice({word: value for word, value in words_of(field.enum_type).items() if word in choices})


_ONE_FIELD = [each for each in (*SWITCHES, *VALUES, *OWN_VALUES) if each.field]
_READER_OF = {each.name: _reader(each) for each in _ONE_FIELD}


def set_scalars(spec: ServiceSpec, flags: Mapping[str, Any]) -> None:
    """Set the fields whose flags were given. Raises BadFlag."""
    given = [each for each in _ONE_FIELD if flags.get(each.name) is not None]
    for phase in ("update", "rollback"):
        # In an update config, parallelism 0 means all at once; without the flag the default is one.
        if not spec.HasField(phase) and any(each.field.startswith(f"{phase}.") for each in given):
            getattr(spec, phase).parallelism = 1
    for each in given:
        value = read_flag(each.name, _READER_OF[each.name], flags[each.name])
        try:
            each.set(spec, value)
        except ValueError:
            raise BadFlag(f"invalid {each.flag.split()[-1]} {value}: the number is too large or too small") from None


def read_flag(name: str, read: Callable[[Any], Any], value: Any) -> Any:
    """read(value), with the flag's name in the error."""
    try:
        return read(value)
    except BadValue as error:
        raise BadFlag(error.of(f"--{name.replace('_', '-')}")) from None
    except ValueError:
        # A message's field cannot hold it.
        raise BadFlag(f"invalid --{name.replace('_', '-')} {value}: the number is too large or too small") from None
