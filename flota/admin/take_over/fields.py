"""The table of the fields in `docker inspect`: each is compared with the planned service, or is irrelevant. Pure.

A field's `form` turns Docker's value into one that is equal whenever the effect is equal. It returns a text, or a
mapping for a field with named entries. An empty result means that the field is unset.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from flota.specs.containers.runtimes import DEFAULT_RUNTIMES
from flota.specs.rules.templates import escaped, is_foreign_template
from flota.specs.syntax.units import format_size

type Form = str | Mapping[str, object]
# In a path, it stands for each of the container's networks.
ENDPOINT = "NetworkSettings.Networks.*"
_OWN_LABELS = ("com.docker.compose.", "com.docker.stack.", "com.docker.swarm.")
_ALL_ADDRESSES = ("", "0.0.0.0", "::")


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "on" if value else ""
    if isinstance(value, list | dict):
        return json.dumps(value, sort_keys=True) if value else ""
    return str(value or "")


def _unless(*defaults: object) -> Callable[[Any], str]:
    return lambda value: "" if value in defaults else _text(value)


def _size(value: int | None) -> str:
    return "unlimited" if value == -1 else format_size(value) if value else ""


def _seconds(default: int) -> Callable[[Any], str]:
    return lambda nanoseconds: f"{(nanoseconds or 0) / 1e9 or default:g}s"


def _names(values: Any) -> Form:
    return dict.fromkeys(values or ())


def _mapping(values: Any) -> Form:
    return dict(values or {})


def _variables(entries: list[str] | None) -> Form:
    # Docker lists a variable without a value by its name alone. The program does not get it.
    pairs = (entry.split("=", 1) for entry in entries or () if "=" in entry)
    return {name: escaped(value) if is_foreign_template(value) else value for name, value in pairs}


def _labels(labels: Mapping[str, str] | None) -> Form:
    return {name: value for name, value in (labels or {}).items() if not name.startswith(_OWN_LABELS)}


def _signal(name: str | None) -> str:
    return f"SIG{(name or 'TERM').upper().removeprefix('SIG')}"


def _capabilities(names: list[str] | None) -> Form:
    return _names(name.upper().removeprefix("CAP_") for name in names or ())


def _devices(devices: list[Any] | None) -> Form:
    return {
        device["PathOnHost"]: (device["PathInContainer"], set(device["CgroupPermissions"])) for device in devices or ()
    }


def _ulimits(limits: list[Any] | None) -> Form:
    return {limit["Name"]: (limit["Soft"], limit["Hard"]) for limit in limits or ()}


def _hosts(lines: list[str] | None) -> Form:
    return _names(line.replace("=", ":", 1) for line in lines or ())


def _security_options(options: list[str] | None) -> Form:
    found = {}
    for option in options or ():
        name, _, value = option.partition("=" if "=" in option else ":")
        # Docker adds label=disable by itself, as for a privileged container.
        if value != "false" and (name, value) != ("label", "disable"):
            found[name] = "profile" if name == "seccomp" and value != "unconfined" else value or "true"
    return found


def _restart(policy: Mapping[str, Any]) -> str:
    name = {"": "no", "unless-stopped": "always"}.get(policy["Name"], policy["Name"])
    return f"{name}:{policy['MaximumRetryCount']}" if policy["MaximumRetryCount"] else str(name)


def _bound_addresses(ports: Mapping[str, Any] | None) -> Form:
    bindings = (binding for published in (ports or {}).values() for binding in published or ())
    return _names(f"{one['HostIp']}:{one['HostPort']}" for one in bindings if one["HostIp"] not in _ALL_ADDRESSES)


def _published(ports: Mapping[str, Any] | None) -> Form:
    bindings = ((target, binding) for target, published in (ports or {}).items() for binding in published or ())
    return _names(f"{binding['HostPort']}:{target}".lstrip("0:") for target, binding in bindings)


def _read_only_targets(mounts: list[Any] | None) -> Form:
    return _names(mount["Destination"].rstrip("/") for mount in mounts or () if not mount["RW"])


def _fixed_addresses(config: Mapping[str, Any] | None) -> str:
    return ", ".join(filter(None, map((config or {}).get, ("IPv4Address", "IPv6Address"))))


class Field(NamedTuple):
    title: str
    form: Callable[[Any], Form] = _text
    # Whether the text may contain a password. Of a mapping, only the names are ever shown.
    is_confidential: bool = False


COMPARED: Mapping[str, Field] = {
    "Config.Entrypoint": Field("entrypoint", is_confidential=True),
    "Config.Cmd": Field("command", is_confidential=True),
    "Config.User": Field("user", _unless("root", "0", "0:0")),
    "Config.WorkingDir": Field("working directory", _unless("/")),
    "Config.Env": Field("variables", _variables),
    "Config.Labels": Field("labels", _labels),
    "Config.Hostname": Field("hostname"),
    "Config.Domainname": Field("domain name"),
    "Config.Tty": Field("terminal"),
    "Config.OpenStdin": Field("open standard input"),
    "Config.NetworkDisabled": Field("disabled networking"),
    "Config.StopSignal": Field("stop signal", _signal),
    "Config.StopTimeout": Field("stop grace period", lambda seconds: f"{10 if seconds is None else seconds}s"),
    "Config.Healthcheck.Test": Field("health check", _unless(["NONE"]), is_confidential=True),
    "Config.Healthcheck.Interval": Field("health check's interval", _seconds(30)),
    "Config.Healthcheck.Timeout": Field("health check's timeout", _seconds(30)),
    "Config.Healthcheck.StartPeriod": Field("health check's start period", _seconds(0)),
    "Config.Healthcheck.StartInterval": Field("health check's start interval", _seconds(5)),
    "Config.Healthcheck.Retries": Field("health check's number of retries", lambda count: str(count or 3)),
    "HostConfig.RestartPolicy": Field("restart policy", _restart),
    "HostConfig.Init": Field("init process"),
    "HostConfig.Memory": Field("memory limit", _size),
    "HostConfig.MemoryReservation": Field("memory reservation", _size),
    "HostConfig.MemorySwap": Field("limit of memory and swap", _size),
    "HostConfig.MemorySwappiness": Field("swappiness", lambda value: "" if value in (None, -1) else str(value)),
    "HostConfig.KernelMemory": Field("kernel memory limit", _size),
    "HostConfig.KernelMemoryTCP": Field("TCP memory limit", _size),
    "HostConfig.OomKillDisable": Field("exemption from the OOM killer"),
    "HostConfig.OomScoreAdj": Field("OOM score adjustment"),
    "HostConfig.NanoCpus": Field("CPU limit", lambda nano: f"{nano / 1e9:g}" if nano else ""),
    "HostConfig.CpuShares": Field("CPU weight (cpu_shares)"),
    "HostConfig.CpuPeriod": Field("CPU period"),
    "HostConfig.CpuQuota": Field("CPU quota", _unless(-1)),
    "HostConfig.CpuRealtimePeriod": Field("real-time CPU period"),
    "HostConfig.CpuRealtimeRuntime": Field("real-time CPU runtime"),
    "HostConfig.CpusetCpus": Field("set of CPUs (cpuset)"),
    "HostConfig.CpusetMems": Field("set of memory nodes"),
    "HostConfig.PidsLimit": Field("process limit (pids)", _unless(-1)),
    "HostConfig.Ulimits": Field("ulimits", _ulimits),
    "HostConfig.ShmSize": Field("size of /dev/shm", _size),
    "HostConfig.BlkioWeight": Field("I/O weight"),
    "HostConfig.BlkioWeightDevice": Field("I/O weight by device"),
    "HostConfig.BlkioDeviceReadBps": Field("limit of bytes read"),
    "HostConfig.BlkioDeviceWriteBps": Field("limit of bytes written"),
    "HostConfig.BlkioDeviceReadIOps": Field("limit of reads"),
    "HostConfig.BlkioDeviceWriteIOps": Field("limit of writes"),
    "HostConfig.StorageOpt": Field("storage options", _mapping),
    "HostConfig.CgroupParent": Field("parent cgroup"),
    "HostConfig.Privileged": Field("privileged mode"),
    "HostConfig.CapAdd": Field("added capabilities", _capabilities),
    "HostConfig.CapDrop": Field("dropped capabilities", _capabilities),
    "HostConfig.SecurityOpt": Field("security options", _security_options),
    "HostConfig.ReadonlyRootfs": Field("read-only root file system"),
    "HostConfig.GroupAdd": Field("additional groups", _names),
    "HostConfig.Sysctls": Field("sysctls", _mapping),
    "HostConfig.Devices": Field("devices", _devices),
    "HostConfig.DeviceCgroupRules": Field("device rules", _names),
    "HostConfig.DeviceRequests": Field("request for GPUs or other devices", lambda requests: _text(bool(requests))),
    "HostConfig.Runtime": Field("runtime", _unless(*DEFAULT_RUNTIMES)),
    "HostConfig.Umask": Field("umask", lambda mask: "" if mask is None else f"{mask:04o}"),
    "HostConfig.PidMode": Field("PID namespace"),
    "HostConfig.IpcMode": Field("IPC namespace", _unless("private", "shareable")),
    "HostConfig.UTSMode": Field("UTS namespace"),
    "HostConfig.UsernsMode": Field("user namespace"),
    "HostConfig.Annotations": Field("annotations", _mapping),
    "HostConfig.LogConfig.Type": Field("log driver"),
    "HostConfig.LogConfig.Config": Field("log options", _mapping),
    "HostConfig.Tmpfs": Field("tmpfs mounts", _names),
    "Mounts": Field("read-only mounts", _read_only_targets),
    "HostConfig.Dns": Field("name servers", _names),
    "HostConfig.DnsOptions": Field("DNS options", _names),
    "HostConfig.DnsSearch": Field("DNS search domains", _names),
    "HostConfig.ExtraHosts": Field("extra hosts", _hosts),
    "HostConfig.Links": Field("links", _names),
    "HostConfig.PortBindings": Field("ports that are published on only one address", _bound_addresses),
    "HostConfig.NetworkMode": Field("shared network namespace", lambda mode: _text(mode.startswith("container:"))),
    "NetworkSettings.Networks": Field("networks", _names),
    f"{ENDPOINT}.Aliases": Field("aliases", _names),
    f"{ENDPOINT}.IPAMConfig": Field("fixed address", _fixed_addresses),
    f"{ENDPOINT}.DriverOpts": Field("driver options", _mapping),
    f"{ENDPOINT}.GwPriority": Field("gateway priority"),
}
# A take-over's plan has a row for each port instead.
PUBLISHED: Mapping[str, Field] = {"HostConfig.PortBindings": Field("published ports", _published)}


def _paths(parent: str, names: str) -> list[str]:
    return [f"{parent}.{name}" if parent else name for name in names.split()]


_ADDRESSES = "EndpointID Gateway GlobalIPv6Address GlobalIPv6PrefixLen IPAddress IPPrefixLen IPv6Gateway MacAddress"
# The other fields, by the reason why `COMPARED` lacks them. A path includes everything below it.
NOT_COMPARED: Mapping[str, list[str]] = {
    "images.py compares the image": ["Image", "ImageManifestDescriptor", "Config.Image"],
    "mounts.py matches the mounts": [
        "Config.Volumes",
        *_paths("HostConfig", "Binds Mounts VolumeDriver VolumesFrom"),
    ],
    "the plan lists the ports, and what was written outside the mounts": [
        "NetworkSettings.Ports",
        "HostConfig.PublishAllPorts",
        "SizeRw",
    ],
    "it is the container's state or identity, which no service continues": [
        *_paths("", "Id Name Created State RestartCount ExecIDs SizeRootFs"),
        *_paths("HostConfig", "AutoRemove ContainerIDFile"),
    ],
    "Docker has allocated it": [
        *_paths("", "Driver GraphDriver Storage LogPath HostnamePath HostsPath ResolvConfPath MountLabel ProcessLabel"),
        *_paths("NetworkSettings", f"{_ADDRESSES} Bridge HairpinMode SandboxID SandboxKey"),
        *_paths("NetworkSettings", "LinkLocalIPv6Address LinkLocalIPv6PrefixLen"),
        *_paths("NetworkSettings", "SecondaryIPAddresses SecondaryIPv6Addresses"),
        *_paths(ENDPOINT, f"{_ADDRESSES} NetworkID"),
    ],
    "it follows from a field that is compared": [
        *_paths("", "Path Args AppArmorProfile"),
        *_paths("HostConfig", "MaskedPaths ReadonlyPaths"),
        f"{ENDPOINT}.DNSNames",
    ],
    "only a key of the files sets it, of which a deploy warns if it is ignored": [
        "Config.MacAddress",
        "HostConfig.CgroupnsMode",
        f"{ENDPOINT}.Links",
    ],
    "it concerns an attached client or a build": [
        *_paths("Config", "AttachStdin AttachStdout AttachStderr StdinOnce OnBuild Shell"),
        "HostConfig.ConsoleSize",
    ],
    "it has no effect on Linux": [
        *_paths("", "Platform Config.ArgsEscaped Config.ExposedPorts"),
        *_paths("HostConfig", "Cgroup Isolation CpuCount CpuPercent IOMaximumIOps IOMaximumBandwidth"),
    ],
}
