"""Converts the HostConfig fields that only standalone containers have to HostOptions. Pure."""

from flota.docker_api.translation.fields import UINT32, UINT64, Fields
from flota.rpc.errors import InvalidArgument
from flota.specs.errors import BadValue
from flota.specs.networks.network_options import SHARED
from flota.specs.syntax.devices import parse_device_rule
from flota.v1.containers_pb2 import HostOptions
from flota.v1.types_pb2 import Throttle

THROTTLES = {
    "BlkioDeviceReadBps": Throttle.KIND_READ_BYTES,
    "BlkioDeviceWriteBps": Throttle.KIND_WRITE_BYTES,
    "BlkioDeviceReadIOps": Throttle.KIND_READ_OPERATIONS,
    "BlkioDeviceWriteIOps": Throttle.KIND_WRITE_OPERATIONS,
}


def console_size(given: Fields) -> tuple[int, int] | None:
    """Return the rows and columns in ConsoleSize. Clients without a terminal send zeros."""
    match given.items("ConsoleSize"):
        case [int(rows), int(columns)] if 0 < rows < 1 << 16 and 0 < columns < 1 << 16:
            return rows, columns
    return None


def host_options(host: Fields, *, has_terminal: bool = False) -> HostOptions:
    """Parse the options. The caller must resolve `pid_namespace_of` to a container id. Raises InvalidArgument."""
    options = HostOptions(
        device_rules=host.texts("DeviceCgroupRules"),
        host_cgroup_namespace=host.text("CgroupnsMode") == "host",
        no_shared_memory=host.text("IpcMode") == "none",
    )
    if host.has("Umask"):
        # umask(2) uses only the permission bits.
        options.umask = host.number("Umask", UINT32) & 0o777
    if has_terminal and (size := console_size(host)):
        options.terminal_rows, options.terminal_columns = size
    for rule in options.device_rules:
        try:
            parse_device_rule(rule)
        except BadValue as error:
            raise InvalidArgument(error.of(host.at("DeviceCgroupRules"))) from None
    for name, kind in THROTTLES.items():
        for each in host.parts(name):
            if not each.text("Path").startswith("/") or "\0" in each.text("Path"):
                raise InvalidArgument.of(each.at("Path"), each.text("Path"), "a device such as /dev/sda is needed")
            options.throttles.add(kind=kind, device=each.text("Path"), rate=each.number("Rate", UINT64))
    if (mode := host.text("PidMode")).startswith(SHARED):
        options.pid_namespace_of = mode.removeprefix(SHARED)
        if not options.pid_namespace_of:
            raise InvalidArgument.of(host.at("PidMode"), mode, "host or container:NAME is needed")
    return options
