"""Readers of volumes and tmpfs in their short and long forms, and the conversion of an entry to a Mount."""

from typing import Any

from flota.specs.errors import BadValue
from flota.specs.messages.enum_names import word, words
from flota.specs.settings.mount import MOUNT_SETTINGS
from flota.specs.syntax.mounts import (
    absolute,
    check_mount,
    has_unknown_option,
    leaves_access_open,
    parse_short_tmpfs,
    parse_short_volume,
    set_recursive,
)
from flota.specs.volumes.host_paths import bound_device
from flota.stacks.compose.canonical.simple_values import (
    Reader,
    fields,
    keeps_variables,
    pairs,
    texts,
)
from flota.stacks.compose.tree import Items, Map, SourceLocation
from flota.stacks.compose.value_warnings import note
from flota.stacks.fields import EXTENSION, fill, readers
from flota.v1.types_pb2 import Driver, Mount

_ON_LOSS = "x-on-loss"
_READERS = readers(MOUNT_SETTINGS, {"volume": {"labels": pairs()}})


class RelativeSource(str):
    """The absolute source of a bind mount that the file gives as a relative path."""

    __slots__ = ()


class DoubtfulTarget(str):
    """The target of a mount that is writable only because an unknown option is ignored."""

    __slots__ = ()


class TargetWithUnknownOption(str):
    """The target of a mount that has `ro` or `rw`, and an unknown option."""

    __slots__ = ()


class ResolvedDevice(str):
    """The absolute path of a bound `device` that the file gives as a relative one."""

    written: str


def resolve_device(options: Map, folder: str) -> None:
    """Make a relative `device` absolute if the volume's options bind it, as Docker Compose does."""
    mount = Mount(volume_driver=Driver(options={key: options.get(key) or "" for key in ("o", "device")}))
    if (written := bound_device(mount)) and not written.startswith(("/", "{{")):
        options["device"] = ResolvedDevice(absolute(written, folder))
        options["device"].written = written


def _bind_source(written: str, folder: str) -> str:
    path = absolute(written, folder)
    return path if written.startswith(("/", "~")) else RelativeSource(path)


def mounts(folder: str) -> Reader:
    """Return the reader for `volumes`, a list of {type, source, target, …}. Relative sources start at `folder`."""

    def read(value: Any, location: SourceLocation) -> Items:
        made = Items(value.place)
        for index, each in enumerate(value):
            here = location.of(value, index)
            try:
                entry = _long_mount(each, folder, here) if isinstance(each, Map) else _short_mount(each, folder, here)
                if not keeps_variables():
                    check_mount(mount_of(entry), entry["target"])
            except BadValue as error:
                raise here.bad(error) from None
            made.put(entry, here.place)
        return made

    return read


def _short_mount(text: str, folder: str, location: SourceLocation) -> Map:
    mount, warnings = parse_short_volume(text, folder)
    for warning in warnings:
        note(location, warning)
    entry = Map(location.place)
    entry.put("type", word(Mount.Type, mount.type))
    if mount.type == Mount.TYPE_BIND:
        entry.put("source", _bind_source(text.partition(":")[0], folder))
    elif mount.source:
        entry.put("source", mount.source)
    marked = (
        DoubtfulTarget if leaves_access_open(text) else TargetWithUnknownOption if has_unknown_option(text) else str
    )
    entry.put("target", marked(mount.target))
    if mount.read_only:
        entry.put("read_only", True)
    if mount.bind_propagation:
        entry.put("bind", Map(location.place))
        entry["bind"].put("propagation", word(Mount.Propagation, mount.bind_propagation))
    if mount.volume_nocopy:
        entry.put("volume", Map(location.place))
        entry["volume"].put("nocopy", True)
    return entry


def _long_mount(entry: Map, folder: str, location: SourceLocation) -> Map:
    for key in [key for key, value in entry.items() if value is None]:
        entry.drop(key)
    source = entry.get("source", "")
    if "type" not in entry:
        entry.put("type", "bind" if source.startswith(("/", ".", "~")) else "volume")
    kind = entry["type"]
    if kind not in ("bind", "volume", "tmpfs", "image"):
        location.of(entry, "type").fail(f"mounts of type {kind} are not supported; bind, volume, tmpfs and image are")
    for other in ("bind", "volume", "tmpfs", "image", "cluster"):
        if other in entry and other != kind:
            location.of(entry, other).fail(f"{other}: options do not fit a mount of type {kind}")
    if kind == "bind" and source and not source.startswith("{{"):
        entry["source"] = _bind_source(source, folder)
    if EXTENSION in entry:
        _move_extension(entry, location)
    if "volume" in entry:
        _move_on_loss(entry["volume"], location.of(entry, "volume"))
    canonical: Map = fields(_READERS)(entry, location)
    return canonical


def _move_extension(entry: Map, location: SourceLocation) -> None:
    """Move a mount's own `x-flota` under its `volume:`, where it has the same meaning."""
    here = location.of(entry, EXTENSION)
    if entry["type"] != "volume":
        here.fail(f"copies and leases are for volumes, not for a mount of type {entry['type']}")
    if "volume" not in entry:
        entry.put("volume", Map(here.place))
    if EXTENSION in entry["volume"]:
        here.fail("it is also set under the volume: key; keep one of the two")
    entry["volume"].put(EXTENSION, fields(_READERS["volume"][EXTENSION])(entry[EXTENSION], here))
    entry.drop(EXTENSION)


def _move_on_loss(volume: Map, location: SourceLocation) -> None:
    """Rewrite `on_loss` under `x-flota` as its synonym `x-on-loss`."""
    if (rule := (volume.get(EXTENSION) or {}).get("on_loss")) is not None:
        if volume.get(_ON_LOSS) not in (None, rule):
            location.of(volume, _ON_LOSS).fail(f"it contradicts on_loss: {rule} under {EXTENSION}")
        volume[EXTENSION].drop("on_loss")
        volume.put(_ON_LOSS, rule)


def mount_of(entry: Map) -> Mount:
    """Convert a canonical entry to a Mount. Volume names and drivers are not resolved yet."""
    mount = Mount(type=words(Mount.Type)[entry["type"]], source=entry.get("source", ""))
    fill(MOUNT_SETTINGS, mount, entry)
    set_recursive(mount, entry.get("bind", {}).get("recursive", "enabled"))
    mount.volume_labels.update(entry.get("volume", {}).get("labels", {}))
    return mount


def tmpfs(value: Any, location: SourceLocation) -> Items:
    """A list of PATH[:OPTIONS]."""
    listed = texts(value, location)
    for index, each in enumerate(listed):
        try:
            parse_short_tmpfs(each)
        except BadValue as error:
            here = location.of(value, index) if isinstance(value, Items) else location
            raise here.bad(error) from None
    return listed
