"""Finds the node's devices for a container, and describes them for config.json."""

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from flota.base.files import path_checks
from flota.v1.types_pb2 import Device
from flota.worker.runtime.container import BadContainer

_ALL = "rwm"
_KINDS = {stat.S_IFCHR: "c", stat.S_IFBLK: "b"}
# Entries of /dev of which every container gets its own instance.
_OWN = {"pts", "ptmx", "shm", "mqueue", "fd", "console"}
# The maximum number of devices in one directory. A mistake such as /proc would match very many.
_MAX_DEVICES = 1000
# null, zero, full, random, urandom, tty, ptmx and net/tun. Creating a tunnel also takes CAP_NET_ADMIN.
_STANDARD = ((1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2), (10, 200))
_PSEUDO_TERMINALS = 136
# What every container may use under Docker. The runtimes' own defaults differ from version to version.
DEFAULT_RULES: tuple[dict[str, Any], ...] = (
    *({"allow": True, "type": kind, "access": "m"} for kind in _KINDS.values()),
    *({"allow": True, "type": "c", "major": major, "minor": minor, "access": _ALL} for major, minor in _STANDARD),
    {"allow": True, "type": "c", "major": _PSEUDO_TERMINALS, "access": _ALL},
)


class Found(NamedTuple):
    """A device in config.json: its device node (linux.devices) and its access rule (resources.devices).

    `source` is the device's path on the host.
    """

    node: dict[str, Any]
    rule: dict[str, Any]
    source: str = ""


def find(devices: Iterable[Device]) -> list[Found]:
    """Look up the node's devices. Raises BadContainer for a path that does not exist or is no device."""
    return [one for device in devices for one in _find(device)]


def everything() -> list[Found]:
    """Return all devices in the host's /dev for a privileged container, except the per-container ones (`_OWN`)."""
    result = []
    for directory, inner, names in os.walk("/dev"):
        inner[:] = [name for name in inner if name not in _OWN]
        for file in (Path(directory, name) for name in sorted(names) if name not in _OWN):
            # A device may be unplugged meanwhile.
            with suppress(OSError):
                if _is_device(file):
                    result.append(found(file, file, "", file.stat()))
    return result


def _find(device: Device) -> Iterator[Found]:
    source, target = Path(device.source), Path(device.target or device.source)
    try:
        if not path_checks.is_dir(source):
            yield found(source, target, device.permissions, source.stat())
            return
        inside = sorted(
            filter(_is_device, (Path(folder, name) for folder, _, names in path_checks.walk(source) for name in names))
        )
    except FileNotFoundError:
        raise BadContainer(f"device {device.source} is not on this node") from None
    except OSError as error:
        raise BadContainer(f"device {device.source} cannot be used: {error.strerror}") from None
    if not inside:
        raise BadContainer(f"there is no device in {device.source} on this node")
    if len(inside) > _MAX_DEVICES:
        raise BadContainer(f"there are more than {_MAX_DEVICES} devices in {device.source}: name those that are needed")
    for file in inside:
        yield found(file, target / file.relative_to(source), device.permissions, file.stat())


def _is_device(file: Path) -> bool:
    return stat.S_IFMT(file.lstat().st_mode) in _KINDS


def found(source: Path, target: Path, permissions: str, known: os.stat_result) -> Found:
    """Describe the device file `source`, whose status is `known`. Raises BadContainer if it is no device."""
    kind = _KINDS.get(stat.S_IFMT(known.st_mode))
    if kind is None:
        raise BadContainer(f"{source} is no device on this node: for files and directories use a bind mount")
    major, minor = os.major(known.st_rdev), os.minor(known.st_rdev)
    node = {
        "path": str(target),
        "type": kind,
        "major": major,
        "minor": minor,
        "fileMode": stat.S_IMODE(known.st_mode),
        "uid": known.st_uid,
        "gid": known.st_gid,
    }
    rule = {"allow": True, "type": kind, "major": major, "minor": minor, "access": permissions or _ALL}
    return Found(node, rule, str(source))
