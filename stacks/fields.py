"""Keys of a Compose service that correspond to one field of its spec, by the table of specs/settings.py.

The field's type determines how the key is parsed, stored in the spec, and exported.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from google.protobuf.duration_pb2 import Duration

from flota.specs.defaults import STOP_GRACE_SECONDS
from flota.specs.settings import SETTINGS, Setting
from flota.specs.syntax.units import duration_message, format_duration, nanoseconds_of, parse_duration
from flota.stacks.compose.canonical.leaves import (
    Reader,
    addresses,
    count,
    duration,
    flag,
    pairs,
    search_domains,
    size,
    text,
    unique_texts,
    words,
)
from flota.v1.specs_pb2 import ServiceSpec

FIELDS = {each.key: each for each in SETTINGS if each.key}
_READERS = {"ADDRESS": addresses, "COMMAND": words, "DOMAIN": search_domains, "OPTION": addresses, "SIZE": size}


def readers() -> dict[str, Reader]:
    """The parser of each key."""
    empty = ServiceSpec()
    return {key: _reader(setting, getattr(*setting.place(empty))) for key, setting in FIELDS.items()}


def _reader(setting: Setting, empty: object) -> Reader:
    if setting.value in _READERS:
        return _READERS[setting.value]
    match empty:
        case bool():
            return flag
        case int():
            return count(*setting.allowed or (0,))
        case str():
            return text
        case Duration():
            return duration
        case Mapping():
            return pairs()
    return unique_texts


def fill(spec: ServiceSpec, service: Mapping[str, Any]) -> None:
    """Copy the keys of a canonical service to the spec."""
    for key in FIELDS.keys() & service.keys():
        setting, said = FIELDS[key], service[key]
        if said in ([], {}):
            continue
        match setting.value:
            case "DURATION":
                said = duration_message(parse_duration(said))
            case "SIZE":
                said = int(said)
        setting.set(spec, said)


def told(spec: ServiceSpec) -> dict[str, Any]:
    """The keys of a spec, without empty and default values."""
    tree = {}
    for key, setting in FIELDS.items():
        message, name = setting.place(spec)
        said = {field.name: value for field, value in message.ListFields()}
        if name in said and said[name] != Duration(seconds=STOP_GRACE_SECONDS):
            tree[key] = _written(setting, said[name])
    return tree


def _written(setting: Setting, value: Any) -> Any:
    if setting.value == "SIZE":
        return str(value)
    match value:
        case Duration():
            return format_duration(nanoseconds_of(value))
        case Mapping():
            return dict(value)
        case bool() | int() | str():
            return value
    return list(value)
