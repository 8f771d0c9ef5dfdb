"""Adds the options of a standalone container (HostOptions), and their equivalents in a spec, to config.json."""

import os
import stat
from collections.abc import Iterable
from typing import Any

from flota.specs.errors import BadValue
from flota.specs.syntax.devices import parse_device_rule
from flota.v1.containers_pb2 import HostOptions
from flota.v1.specs_pb2 import ContainerSpec
from flota.v1.types_pb2 import Throttle
from flota.worker.runtime.container import BadContainer

_SHARED_MEMORY = ("/dev/shm", "shm")
# The kernel reads the largest rate as "max".
_UNLIMITED = (1 << 64) - 1
_THROTTLES = {
    Throttle.KIND_READ_BYTES: "throttleReadBpsDevice",
    Throttle.KIND_WRITE_BYTES: "throttleWriteBpsDevice",
    Throttle.KIND_READ_OPERATIONS: "throttleReadIOPSDevice",
    Throttle.KIND_WRITE_OPERATIONS: "throttleWriteIOPSDevice",
}


def of_spec(spec: ContainerSpec) -> HostOptions:
    """Return the options that a container's spec has."""
    return HostOptions(
        device_rules=spec.device_rules, throttles=spec.throttles, host_cgroup_namespace=bool(spec.cgroup)
    )


def add(config: dict[str, Any], options: HostOptions) -> None:
    """Raises BadContainer."""
    linux = config["linux"]
    resources = linux["resources"]
    for text in options.device_rules:
        try:
            rule = parse_device_rule(text)
        except BadValue as error:
            raise BadContainer(error.of("device cgroup rule")) from None
        resources["devices"].append({"allow": True} | {k: v for k, v in rule._asdict().items() if v is not None})
    for throttle in options.throttles:
        resources.setdefault("blockIO", {}).setdefault(_THROTTLES[throttle.kind], []).append(_limit(throttle))
    if options.HasField("umask"):
        config["process"]["user"]["umask"] = options.umask
    if options.terminal_rows:
        config["process"]["consoleSize"] = {"height": options.terminal_rows, "width": options.terminal_columns}
    if options.no_shared_memory:
        config["mounts"] = [one for one in config["mounts"] if (one["destination"], one["source"]) != _SHARED_MEMORY]
    if options.host_cgroup_namespace:
        linux["namespaces"] = [one for one in linux["namespaces"] if one["type"] != "cgroup"]
    for namespace in linux["namespaces"]:
        if namespace["type"] == "pid" and options.pid_namespace_path:
            namespace["path"] = options.pid_namespace_path


def without_limits(throttles: Iterable[Throttle]) -> dict[str, Any]:
    """Return the part of linux.resources that lifts the throttles of a running container. Raises BadContainer."""
    devices: dict[str, list[dict[str, int]]] = {}
    for throttle in throttles:
        devices.setdefault(_THROTTLES[throttle.kind], []).append(_limit(throttle) | {"rate": _UNLIMITED})
    return {"blockIO": devices}


def _limit(throttle: Throttle) -> dict[str, int]:
    try:
        found = os.stat(throttle.device)
    except OSError as error:
        raise BadContainer(f"invalid device {throttle.device!r} of an I/O limit: {error.strerror}") from None
    if not stat.S_ISBLK(found.st_mode):
        raise BadContainer(f"invalid device {throttle.device!r} of an I/O limit: a block device is needed")
    return {"major": os.major(found.st_rdev), "minor": os.minor(found.st_rdev), "rate": throttle.rate}
