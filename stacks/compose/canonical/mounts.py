"""Readers of volumes and tmpfs, short and long; and converts an entry to a mount."""

from __future__ import annotations

from typing import Any

from flota.specs.errors import BadValue
from flota.specs.syntax.mounts import (
    AFFINITY,
    DURATIONS,
    ON_LOSS,
    absolute,
    check_mount,
    parse_short_tmpfs,
    parse_short_volume,
    set_recursive,
)
from flota.specs.syntax.units import duration_message, parse_duration
from flota.specs.volumes.copy_rules import MAX_COPIES
from flota.specs.words import word, words
from flota.stacks.compose.canonical.entries import file_mode
from flota.stacks.compose.canonical.leaves import (
    Reader,
    count,
    duration,
    fields,
    flag,
    keeps_variables,
    pairs,
    same,
    size,
    text,
    texts,
)
from flota.stacks.compose.notes import note
from flota.stacks.compose.tree import Items, Map, Spot
from flota.v1.types_pb2 import Mount, OnLoss

_BIND: Reader = fields({"propagation": same, "create_host_path": flag, "recursive": same, "selinux": same})
_IMAGE: Reader = fields({"subpath": text})
_EXTENSION = "x-flota"
_COPIES: Reader = fields({"copies": count(1, MAX_COPIES), "on_loss": text} | dict.fromkeys(DURATIONS, duration))
_VOLUME: Reader = fields(
    {"labels": pairs(), "nocopy": flag, "subpath": text, AFFINITY: same, ON_LOSS: text, _EXTENSION: _COPIES}
)


def mounts(folder: str) -> Reader:
    """A list of {type, source, target, read_only, …}; relative sources start at `folder`."""

    def read(value: Any, spot: Spot) -> Items:
        made = Items(value.place)
        for index, each in enumerate(value):
            here = spot.of(value, index)
            try:
                entry = _long_mount(each, folder, here) if isinstance(each, Map) else _short_mount(each, folder, here)
                if not keeps_variables():
                    check_mount(mount_of(entry), entry["target"])
            except BadValue as error:
                raise here.bad(error) from None
            made.put(entry, here.place)
        return made

    return read


def _short_mount(text: str, folder: str, spot: Spot) -> Map:
    mount, warnings = parse_short_volume(text, folder)
    for warning in warnings:
        note(spot, warning)
    entry = Map(spot.place)
    entry.put("type", word(Mount.Type, mount.type))
    if mount.source:
        entry.put("source", mount.source)
    entry.put("target", mount.target)
    if mount.read_only:
        entry.put("read_only", True)
    if mount.bind_propagation:
        entry.put("bind", Map(spot.place))
        entry["bind"].put("propagation", word(Mount.Propagation, mount.bind_propagation))
    if mount.volume_nocopy:
        entry.put("volume", Map(spot.place))
        entry["volume"].put("nocopy", True)
    return entry


def _tmpfs_mode(value: Any, spot: Spot) -> str:
    return file_mode(value, spot)


_TMPFS: Reader = fields({"size": size, "mode": _tmpfs_mode})


def _long_mount(entry: Map, folder: str, spot: Spot) -> Map:
    for key in [key for key, value in entry.items() if value is None]:
        entry.drop(key)
    source = entry.get("source", "")
    if "type" not in entry:
        entry.put("type", "bind" if source.startswith(("/", ".", "~")) else "volume")
    kind = entry["type"]
    if kind not in ("bind", "volume", "tmpfs", "image"):
        spot.of(entry, "type").fail(f"mounts of type {kind} are not supported; bind, volume, tmpfs and image are")
    for other in ("bind", "volume", "tmpfs", "image", "cluster"):
        if other in entry and other != kind:
            spot.of(entry, other).fail(f"{other}: options do not fit a mount of type {kind}")
    if kind == "bind" and source and not source.startswith("{{"):
        entry["source"] = absolute(source, folder)
    reader = {"bind": _BIND, "volume": _VOLUME, "tmpfs": _TMPFS, "image": _IMAGE}[kind]
    if _EXTENSION in entry:
        _move_extension(entry, spot)
    if kind in entry:
        entry[kind] = reader(entry[kind], spot.of(entry, kind))
    affinity = entry.get("volume", {}).get(AFFINITY, "node")
    if affinity != "node":
        spot.of(entry, "volume").of(entry["volume"], AFFINITY).fail(f"the affinity {affinity!r} is not node")
    if "volume" in entry:
        _read_on_loss(entry["volume"], spot.of(entry, "volume"))
    if "read_only" in entry:
        entry["read_only"] = flag(entry["read_only"], spot.of(entry, "read_only"))
    return entry


def _move_extension(entry: Map, spot: Spot) -> None:
    """x-flota of the mount itself means the same as under its volume:."""
    here = spot.of(entry, _EXTENSION)
    if entry["type"] != "volume":
        here.fail(f"copies and leases are for volumes, not for a mount of type {entry['type']}")
    if "volume" not in entry:
        entry.put("volume", Map(here.place))
    if _EXTENSION in entry["volume"]:
        here.fail("it stands under volume: too; keep one of the two")
    entry["volume"].put(_EXTENSION, _COPIES(entry[_EXTENSION], here))
    entry.drop(_EXTENSION)


def _read_on_loss(volume: Map, spot: Spot) -> None:
    """on_loss under x-flota becomes x-on-loss."""
    if (rule := volume.get(_EXTENSION, {}).get("on_loss")) is not None:
        if volume.get(ON_LOSS, rule) != rule:
            spot.of(volume, ON_LOSS).fail(f"it contradicts on_loss: {rule} under {_EXTENSION}")
        volume[_EXTENSION].drop("on_loss")
        volume.put(ON_LOSS, rule)
    if (rule := volume.get(ON_LOSS, "wait")) not in words(OnLoss):
        spot.of(volume, ON_LOSS).fail(f"on-loss {rule!r} is not one of {', '.join(words(OnLoss))}")


def mount_of(entry: Map) -> Mount:
    """The message of a canonical entry; volumes' names and drivers are not filled in."""
    mount = Mount(
        type=words(Mount.Type)[entry["type"]],
        source=entry.get("source", ""),
        target=entry["target"],
        read_only=entry.get("read_only", False),
    )
    bind, volume, tmpfs = entry.get("bind", {}), entry.get("volume", {}), entry.get("tmpfs", {})
    mount.bind_propagation = words(Mount.Propagation)[bind.get("propagation", "rprivate")]
    set_recursive(mount, bind.get("recursive", "enabled"))
    mount.bind_create_source = bind.get("create_host_path", False)
    mount.volume_nocopy = volume.get("nocopy", False)
    mount.volume_subpath = volume.get("subpath", "")
    mount.volume_node_affinity = AFFINITY in volume
    if ON_LOSS in volume:
        mount.volume_on_loss = words(OnLoss)[volume[ON_LOSS]]
    for key, value in volume.get(_EXTENSION, {}).items():
        if key == "copies":
            mount.volume_copies = value
        elif key in DURATIONS:
            getattr(mount, DURATIONS[key]).CopyFrom(duration_message(parse_duration(value)))
    mount.volume_labels.update(volume.get("labels", {}))
    mount.image_subpath = entry.get("image", {}).get("subpath", "")
    mount.tmpfs_size_bytes = int(tmpfs.get("size", 0))
    mount.tmpfs_mode = int(tmpfs.get("mode", "0"), 8)
    return mount


def tmpfs(value: Any, spot: Spot) -> Items:
    """A list of PATH[:OPTIONS]."""
    listed = texts(value, spot)
    for index, each in enumerate(listed):
        try:
            parse_short_tmpfs(each)
        except BadValue as error:
            here = spot.of(value, index) if isinstance(value, Items) else spot
            raise here.bad(error) from None
    return listed
