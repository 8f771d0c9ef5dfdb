"""Container Device Interface: GPUs and other devices that need more than a device file (libraries, variables, hooks).

The vendors' tools (nvidia-ctk, amd-ctk) write CDI files, version 1.1. Each device in them is a generic resource of the
node, which the scheduler assigns to tasks. For example, `nvidia.com/gpu=0` is a resource of kind `gpu`. The edits in a
device's description are applied to the container's config.json.
"""

import json
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import structlog

from flota.specs.limits import ALL_OF_NODE
from flota.v1.types_pb2 import GenericResource
from flota.worker.runtime.configuration import devices
from flota.worker.runtime.container import BadContainer

# The later directory wins where both describe a device.
DIRECTORIES = (Path("/etc/cdi"), Path("/var/run/cdi"))
_LARGEST, _MAX_FILES = 4 << 20, 100
_KIND = re.compile(r"[a-z0-9.-]+/([a-zA-Z0-9](?:[\w.-]*[a-zA-Z0-9])?)", re.ASCII)
_HOOKS = ("prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop")
_UNSUPPORTED = ("intelRdt", "netDevices")

type Json = dict[str, Any]
_log = structlog.get_logger("worker")


class Described(NamedTuple):
    """A device: its class, its own container edits, and those shared by all devices in its file."""

    kind: str
    edits: Json
    shared: Json


# By qualified name: VENDOR/CLASS=NAME.
type Catalogue = Mapping[str, Described]


class Reader:
    """Reads the node's CDI files, and reads them again when one has changed."""

    def __init__(self, directories: Iterable[Path] = DIRECTORIES) -> None:
        self._directories = tuple(directories)
        self._seen: tuple[object, ...] = ()
        self._known: Catalogue = {}

    def read(self) -> Catalogue:
        """All devices. A file that cannot be read is skipped, and the reason logged."""
        state = self._state()
        if state != self._seen:
            self._seen, self._known = state, dict(self._all())
        return self._known

    def _state(self) -> tuple[object, ...]:
        found = []
        for file in self._files():
            try:
                known = file.stat()
            except OSError:
                continue
            found.append((str(file), known.st_mtime_ns, known.st_size, known.st_ino))
        return tuple(found)

    def _files(self) -> Iterator[Path]:
        for directory in self._directories:
            try:
                files = sorted(one for one in directory.iterdir() if one.suffix in (".json", ".yaml"))
            except OSError:
                continue
            yield from files[:_MAX_FILES]

    def _all(self) -> Iterator[tuple[str, Described]]:
        for file in self._files():
            try:
                if file.stat().st_size > _LARGEST:
                    raise ValueError(f"it is larger than {_LARGEST >> 20}MiB")
                yield from described(_parsed(file))
            except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
                _log.warning("ignoring an invalid CDI file", file=str(file), error=str(error))


def _parsed(file: Path) -> Any:
    """Raises ValueError, OSError."""
    text = file.read_text()
    if file.suffix == ".json":
        return json.loads(text)
    # Imported only on nodes that have a YAML file, to save memory.
    from ruamel.yaml import YAML
    from ruamel.yaml.error import YAMLError

    try:
        return YAML(typ="safe", pure=True).load(text)
    except YAMLError as error:
        raise ValueError(str(error)) from None


def described(file: Json) -> Iterator[tuple[str, Described]]:
    """The devices of one file. Raises ValueError, KeyError, TypeError."""
    match = _KIND.fullmatch(file["kind"])
    if match is None:
        raise ValueError(f"invalid kind {file['kind']!r}: VENDOR/CLASS is needed")
    for device in file["devices"]:
        yield (
            f"{file['kind']}={device['name']}",
            Described(match[1], device["containerEdits"], file.get("containerEdits") or {}),
        )


def offered(catalogue: Catalogue) -> list[GenericResource]:
    """Return the generic resources for the scheduler. A device with several names is listed only once."""
    found: dict[tuple[str, object], str] = {}
    for name, device in sorted(catalogue.items()):
        if not name.endswith("=all"):
            nodes = tuple(sorted(node["path"] for node in device.edits.get("deviceNodes") or ()))
            found.setdefault((device.kind, nodes or name), name)
    return [GenericResource(kind=kind, name=name) for (kind, _), name in found.items()]


def chosen(catalogue: Catalogue, given: Iterable[GenericResource], *, of_service: bool) -> list[str]:
    """Return the qualified names of a container's devices. Raises BadContainer.

    For a task the scheduler has already chosen them, and resources that the operator defined by hand need no CDI
    description. For a standalone container they are chosen here.
    """
    names: list[str] = []
    for one in given:
        known = [each.name for each in offered(catalogue) if each.kind == one.kind]
        if one.name:
            matching = [name for name in catalogue if name == one.name or _is_short(one, name, catalogue[name])]
            if not matching and ("/" in one.name or not of_service):
                raise BadContainer(f"the device {one.name} is not on this node: no file in {_places()} describes it")
            names += matching[:1]
        elif not of_service:
            if len(known) < max(1, one.count):
                raise BadContainer(
                    f"could not select device driver with capabilities [[{one.kind}]]: {_amount(one)} asked for, "
                    f"files in {_places()} describe {len(known)}"
                )
            names += known if one.count == ALL_OF_NODE else known[: one.count]
    return list(dict.fromkeys(names))


def _is_short(one: GenericResource, name: str, device: Described) -> bool:
    return device.kind == one.kind and name.partition("=")[2] == one.name


def _amount(one: GenericResource) -> str:
    return "all are" if one.count == ALL_OF_NODE else f"{one.count} {'is' if one.count == 1 else 'are'}"


def _places() -> str:
    return " or ".join(map(str, DIRECTORIES))


def add(config: Json, catalogue: Catalogue, names: Iterable[str]) -> None:
    """Apply the devices' edits to config.json. Raises BadContainer."""
    done: list[Json] = []
    for name in names:
        device = catalogue[name]
        for edits in (device.shared, device.edits):
            # Apply the shared edits of a file only once.
            if edits and not any(edits is one for one in done):
                done.append(edits)
                try:
                    _apply(config, edits)
                except (KeyError, TypeError, ValueError) as error:
                    raise BadContainer(f"the description of the device {name} is wrong: {error}") from None


def _apply(config: Json, edits: Json) -> None:
    for key in _UNSUPPORTED:
        if edits.get(key):
            raise ValueError(f"{key} is not supported")
    process, linux = config["process"], config["linux"]
    variables = edits.get("env") or []
    set_anew = {entry.partition("=")[0] for entry in variables}
    process["env"] = [one for one in process["env"] if one.partition("=")[0] not in set_anew] + variables
    for wanted in edits.get("deviceNodes") or ():
        found = _device(wanted)
        linux["devices"] = [one for one in linux.get("devices", ()) if one["path"] != wanted["path"]] + [found.node]
        linux["resources"]["devices"].append(found.rule)
    for mount in edits.get("mounts") or ():
        config["mounts"] = [one for one in config["mounts"] if one["destination"] != mount["containerPath"]]
        config["mounts"].append(
            {
                "destination": mount["containerPath"],
                "type": mount.get("type") or "none",
                "source": mount["hostPath"],
                "options": mount.get("options") or ["bind", "ro"],
            }
        )
    for hook in edits.get("hooks") or ():
        if hook["hookName"] not in _HOOKS:
            raise ValueError(f"there is no hook {hook['hookName']!r}")
        fields = {key: hook[key] for key in ("path", "args", "env", "timeout") if hook.get(key)}
        config.setdefault("hooks", {}).setdefault(hook["hookName"], []).append(fields)
    groups = process["user"].setdefault("additionalGids", [])
    groups += [one for one in edits.get("additionalGids") or () if one and one not in groups]


def _device(wanted: Json) -> devices.Found:
    source = Path(wanted.get("hostPath") or wanted["path"])
    try:
        found = devices.found(source, Path(wanted["path"]), wanted.get("permissions") or "", source.stat())
    except OSError as error:
        raise BadContainer(f"the device {source} cannot be used: {error.strerror}") from None
    own = {"fileMode": wanted.get("fileMode"), "uid": wanted.get("uid"), "gid": wanted.get("gid")}
    found.node.update({key: value for key, value in own.items() if value is not None})
    if "fileMode" in found.node:
        found.node["fileMode"] = stat.S_IMODE(found.node["fileMode"])
    return found
