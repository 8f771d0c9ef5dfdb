"""Converts the HostConfig fields that only standalone containers have to HostOptions. Pure."""

from flota.docker_api.translation.fields import UINT64, Fields
from flota.rpc.errors import InvalidArgument
from flota.specs.errors import BadValue
from flota.specs.networks.network_options import SHARED
from flota.specs.syntax.devices import parse_device_rule
from flota.v1.containers_pb2 import HostOptions, Throttle

THROTTLES = {
    "BlkioDeviceReadBps": Throttle.KIND_READ_BYTES,
    "BlkioDeviceWriteBps": Throttle.KIND_WRITE_BYTES,
    "BlkioDeviceReadIOps": Throttle.KIND_READ_OPERATIONS,
    "BlkioDeviceWriteIOps": Throttle.KIND_WRITE_OPERATIONS,
}


def host_options(host: Fields) -> HostOptions:
    """Parse the options. The caller must resolve `pid_namespace_of` to a container id. Raises InvalidArgument."""
    options = HostOptions(
        device_rules=host.texts("DeviceCgroupRules"),
        host_cgroup_namespace=host.text("CgroupnsMode") == "host",
        no_shared_memory=host.text("IpcMode") == "none",
    )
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
