"""Mounts of a standalone container: -v, --tmpfs, --mount, --volumes-from, its image's volumes. Pure."""

import copy
import posixpath
import re
from collections.abc import Iterable, Mapping
from typing import Any

from flota.docker_api.translation.containers import mount
from flota.docker_api.translation.fields import Fields
from flota.rpc.errors import InvalidArgument, Unsupported
from flota.specs.containers.container_settings import volume_paths
from flota.specs.syntax.tmpfs_options import DEFAULT_TMPFS_OPTIONS, is_tmpfs_option
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.types_pb2 import Mount

_SHM = "/dev/shm"
_UNITS = {"": 1, "b": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_SIZE = re.compile(r"(\d+)([bkmg]?)", re.IGNORECASE | re.ASCII)
# Options for Docker Desktop's file sharing. They have no effect on Linux.
_CONSISTENCY = ("consistent", "cached", "delegated")
# The mounts of the `--volumes-from` containers, by the container name used in the request.
type Lent = Mapping[str, Iterable[Mount]]


def mounts(given: Fields, host: Fields, image: Mapping[str, Any], lent: Lent) -> Iterable[Mount]:
    """Yield all mounts of the container. The image's volumes become anonymous volumes, as with `-v /PATH`.

    Raises InvalidArgument, Unsupported.
    """
    taken: set[str] = set()
    for each in _asked(host):
        target = posixpath.normpath(each.target)
        if target in taken:
            raise InvalidArgument(f"Duplicate mount point: {target}")
        taken.add(target)
        yield each
    for each in _from_others(host, lent):
        if posixpath.normpath(each.target) not in taken:
            taken.add(posixpath.normpath(each.target))
            yield each
    for target in (*given.part("Volumes").names(), *volume_paths(image.get("Volumes") or ())):
        if posixpath.normpath(target) not in taken:
            taken.add(posixpath.normpath(target))
            yield Mount(type=Mount.TYPE_VOLUME, target=target)
    if (shared := host.number("ShmSize")) and _SHM not in taken and host.text("IpcMode") != "none":
        yield Mount(type=Mount.TYPE_TMPFS, target=_SHM, tmpfs_size_bytes=shared, tmpfs_mode=0o1777)


def _asked(host: Fields) -> Iterable[Mount]:
    for text in host.texts("Binds"):
        yield bind(text)
    for raw in host.parts("Mounts"):
        yield (each := mount(raw))
        each.tmpfs_options.extend(_options(each, _option_words(raw.part("TmpfsOptions"))))
    for target, options in host.labels("Tmpfs").items():
        yield tmpfs(target, options)


def lenders(host: Fields) -> Iterable[tuple[str, str]]:
    """The containers of `--volumes-from`, NAME[:ro], each with its mode. Raises InvalidArgument."""
    for text in host.texts("VolumesFrom"):
        name, _, mode = text.partition(":")
        if not name or not set(mode.split(",")) <= {"", "ro", "rw", "z", "Z"}:
            raise InvalidArgument.of(
                "HostConfig.VolumesFrom", text, "CONTAINER, CONTAINER:ro or CONTAINER:rw is needed"
            )
        yield name, mode


def _from_others(host: Fields, lent: Lent) -> Iterable[Mount]:
    for name, mode in lenders(host):
        for theirs in lent[name]:
            if theirs.type == Mount.TYPE_TMPFS:
                # A tmpfs is private to its container.
                continue
            if theirs.type == Mount.TYPE_VOLUME and not theirs.source:
                raise Unsupported(
                    f"the volume at {theirs.target} of container {name} has no name, so only it can use it"
                )
            mount = copy.deepcopy(theirs)
            mount.read_only = theirs.read_only or "ro" in mode.split(",")
            # The volume belongs to the other container, and must not be removed with this one.
            mount.volume_labels.pop(ANONYMOUS, None)
            yield mount


def bind(text: str) -> Mount:
    """Parse [SOURCE:]TARGET[:OPTIONS], where SOURCE is a path or a volume name."""
    parts = text.split(":")
    if len(parts) == 1:
        parts = ["", text]
    elif len(parts) > 3 or not all(parts[:2]):
        raise InvalidArgument.of("HostConfig.Binds", text, "[SOURCE:]TARGET[:OPTIONS] is needed")
    if not parts[1].startswith("/"):
        raise InvalidArgument.of("HostConfig.Binds", text, "an absolute path in the container is needed")
    made = Mount(source=parts[0], target=parts[1], type=Mount.TYPE_VOLUME)
    if parts[0].startswith("/"):
        made.type, made.bind_create_source = Mount.TYPE_BIND, True
    for option in parts[2].split(",") if len(parts) == 3 else ():
        match option:
            case "ro":
                made.read_only = True
            case "nocopy":
                made.volume_nocopy = True
            case "rw" | "z" | "Z" | "":
                pass
            case _ if option in _CONSISTENCY:
                pass
            case _ if f"PROPAGATION_{option.upper()}" in Mount.Propagation.keys():  # noqa: SIM118 - no mapping
                made.bind_propagation = Mount.Propagation.Value(f"PROPAGATION_{option.upper()}")
            case _:
                raise InvalidArgument.of("HostConfig.Binds", text, f"there is no option {option!r}")
    return made


def tmpfs(target: str, options: str) -> Mount:
    """Parse one `--tmpfs` entry. Raises InvalidArgument, Unsupported."""
    made = Mount(type=Mount.TYPE_TMPFS, target=target)
    made.tmpfs_options.extend(_options(made, filter(None, options.split(","))))
    return made


def _option_words(given: Fields) -> list[str]:
    """Convert options such as [["exec"], ["uid", "1000"]] to mount(8) syntax: ["exec", "uid=1000"]."""
    entries = []
    for one in given.items("Options"):
        if not isinstance(one, list) or not all(isinstance(word, str) for word in one) or len(one) not in (1, 2):
            raise InvalidArgument.of(given.at("Options"), one, "[KEY] or [KEY, VALUE] is needed")
        entries.append("=".join(one))
    return entries


def _options(made: Mount, options: Iterable[str]) -> list[str]:
    """Put size, mode and ro into `made`; return the other options, without defaults."""
    own = []
    for option in options:
        key, _, value = option.partition("=")
        size = _SIZE.fullmatch(value)
        if key == "size" and size is not None:
            made.tmpfs_size_bytes = int(size[1]) * _UNITS[size[2].lower()]
        elif key == "mode" and re.fullmatch("[0-7]{1,5}", value):
            made.tmpfs_mode = int(value, 8)
        elif option == "ro":
            made.read_only = True
        elif is_tmpfs_option(option):
            own.append(option)
        elif option not in DEFAULT_TMPFS_OPTIONS:
            raise Unsupported(f"invalid option {option!r} of the tmpfs {made.target}: that is not supported")
    return own
