"""Compares specs as flattened Compose keys, such as `deploy.replicas: 2 → 3`. Pure."""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from google.protobuf.json_format import MessageToDict

from flota.stacks.translation.to_compose import (
    mounts_of,
    service_tree,
    short_name,
    unsupported,
    volume_tree,
)
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount

# The key prefix for differences that have no Compose key and appear only in the service's spec.
_SPEC = "spec"


@dataclass(frozen=True)
class Change:
    """A changed key. `old` is None if the key was added, and `new` is None if it was removed."""

    key: str
    old: str | None
    new: str | None

    @property
    def is_of_compose(self) -> bool:
        return not self.key.startswith(f"{_SPEC}.")


def compose_keys(spec: ServiceSpec, stack: str) -> dict[str, Any]:
    """A service as Compose keys, with the fields that Compose lacks."""
    volumes = {mount.source: tree for mount in mounts_of([spec]) if (tree := _volume(mount, stack))}
    keys: dict[str, Any] = {"volumes of the stack": volumes} if volumes else {}
    keys |= service_tree(spec, stack, {}, {})
    for index, text in enumerate(unsupported(spec)):
        keys[f"note {index + 1}"] = text
    return keys


def _volume(mount: Mount, stack: str) -> dict[str, Any]:
    tree = volume_tree(mount, short_name(stack, mount.source), stack)
    return {key: value for key, value in tree.items() if key in ("driver", "driver_opts", "labels")}


def fields_compared(old: ServiceSpec, new: ServiceSpec) -> tuple[Change, ...]:
    """Compare the raw specs, for differences without a Compose key: a stack's label and alias, or a list's order."""
    return compared(*({_SPEC: MessageToDict(spec, preserving_proto_field_name=True)} for spec in (old, new)))


def compared(old: Mapping[str, Any], new: Mapping[str, Any]) -> tuple[Change, ...]:
    before, after = dict(_flat(old)), dict(_flat(new))
    keys = [*before, *(key for key in after if key not in before)]
    return tuple(
        Change(key, before.get(key), after.get(key)) for key in sorted(keys) if before.get(key) != after.get(key)
    )


# Items of these lists are identified by a key.
_ITEM_KEYS: dict[str, Callable[[Mapping[str, Any]], str]] = {
    "ports": lambda port: f"{port.get('published', '')}:{port['target']}/{port['protocol']}".lstrip(":"),
    "volumes": lambda mount: str(mount["target"]),
    "secrets": lambda reference: str(reference.get("target") or reference["source"]),
    "configs": lambda reference: str(reference.get("target") or reference["source"]),
    "deploy.resources.reservations.generic_resources": lambda each: str(each["discrete_resource_spec"]["kind"]),
}


def _flat(value: Any, path: str = "") -> Iterable[tuple[str, str]]:
    if isinstance(value, Mapping):
        if not value and path:
            yield path, "{}"
        for key, each in value.items():
            yield from _flat(each, f"{path}.{key}" if path else str(key))
    elif isinstance(value, list) and path in _ITEM_KEYS:
        for each in value:
            yield from _flat(each, f"{path}[{_ITEM_KEYS[path](each)}]")
    elif isinstance(value, list):
        yield path, _listed(value)
    else:
        yield path, "true" if value is True else "null" if value is None else str(value)


def _listed(value: list[Any]) -> str:
    return json.dumps(value, ensure_ascii=False)
