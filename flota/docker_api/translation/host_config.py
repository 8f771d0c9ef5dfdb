"""HostConfig in the format of `docker inspect`: every field, as requested and with later updates applied. Pure.

Tools (Ansible, watchtower, dashboards that recreate a container) compare HostConfig with their desired values, and
treat a missing field as a difference.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from flota.docker_api.translation.container import Local, as_asked, network_mode, program
from flota.docker_api.translation.fields import Fields
from flota.docker_api.translation.host_options import THROTTLES
from flota.specs.containers.host_lines import DOMAIN
from flota.specs.containers.masked_paths import MASKED, READ_ONLY
from flota.specs.docker_api.docker_json import shown_host_config, to_json
from flota.specs.docker_api.values import word
from flota.specs.networks.network_options import SHARED
from flota.specs.syntax.security_options import written
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, PortConfig, RestartPolicy

type Json = dict[str, Any]
_SHM = "/dev/shm"
_SHM_BYTES = 64 << 20
# Docker's values for a container without options.
_USUAL: Mapping[str, Any] = {
    "Binds": None,
    "ContainerIDFile": "",
    "LogConfig": {"Type": "json-file", "Config": {}},
    "NetworkMode": "default",
    "PortBindings": {},
    "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0},
    "AutoRemove": False,
    "VolumeDriver": "",
    "VolumesFrom": None,
    "ConsoleSize": [0, 0],
    "CapAdd": None,
    "CapDrop": None,
    "CgroupnsMode": "private",
    "Dns": [],
    "DnsOptions": [],
    "DnsSearch": [],
    "ExtraHosts": None,
    "GroupAdd": None,
    "IpcMode": "private",
    "Cgroup": "",
    "Links": None,
    "OomScoreAdj": 0,
    "PidMode": "",
    "Privileged": False,
    "PublishAllPorts": False,
    "ReadonlyRootfs": False,
    "SecurityOpt": None,
    "UTSMode": "",
    "UsernsMode": "",
    "ShmSize": _SHM_BYTES,
    # Docker's name for the default runtime, regardless of the runtime actually used.
    "Runtime": "runc",
    "Isolation": "",
    "CpuShares": 0,
    "Memory": 0,
    "NanoCpus": 0,
    "CgroupParent": "",
    "BlkioWeight": 0,
    "BlkioWeightDevice": [],
    "BlkioDeviceReadBps": [],
    "BlkioDeviceWriteBps": [],
    "BlkioDeviceReadIOps": [],
    "BlkioDeviceWriteIOps": [],
    "CpuPeriod": 0,
    "CpuQuota": 0,
    "CpuRealtimePeriod": 0,
    "CpuRealtimeRuntime": 0,
    "CpusetCpus": "",
    "CpusetMems": "",
    "Devices": [],
    "DeviceCgroupRules": None,
    "DeviceRequests": None,
    "MemoryReservation": 0,
    "MemorySwap": 0,
    "MemorySwappiness": None,
    "OomKillDisable": False,
    "PidsLimit": None,
    "Ulimits": None,
    "CpuCount": 0,
    "CpuPercent": 0,
    "IOMaximumIOps": 0,
    "IOMaximumBandwidth": 0,
    "MaskedPaths": [*MASKED],
    "ReadonlyPaths": [*READ_ONLY],
}
# Fields that are shown exactly as requested, because flota stores them in another form or with less detail.
_AS_ASKED: Mapping[str, type] = {
    "NetworkMode": str,
    "PortBindings": dict,
    "Binds": list,
    "Mounts": list,
    "Tmpfs": dict,
    "Links": list,
    "VolumesFrom": list,
    "Isolation": str,
    "Runtime": str,
    "ConsoleSize": list,
    "ContainerIDFile": str,
    "PublishAllPorts": bool,
    "CpuPeriod": int,
    "CpuQuota": int,
    "Dns": list,
    "DnsOptions": list,
    "DnsSearch": list,
    "ExtraHosts": list,
    "DeviceRequests": list,
    "DeviceCgroupRules": list,
    "Devices": list,
    "SecurityOpt": list,
    "CgroupnsMode": str,
    "IpcMode": str,
    "VolumeDriver": str,
    **dict.fromkeys(THROTTLES, list),
}
_CONFIG_AS_ASKED: Mapping[str, type] = {
    "Domainname": str,
    "AttachStdin": bool,
    "AttachStdout": bool,
    "AttachStderr": bool,
    "StdinOnce": bool,
    "ExposedPorts": dict,
    "Volumes": dict,
    "NetworkDisabled": bool,
    "Shell": list,
}


def asked_to_remember(given: Fields, host: Fields, bare: Sequence[str] | None = None) -> bytes:
    """The parts of POST /containers/create that `docker inspect` must show unchanged.

    `bare` is the command of a container whose entrypoint was cleared.
    """
    program = {} if bare is None else {"Entrypoint": None, "Cmd": [*bare]}
    kept = {
        "Config": _kept(given, _CONFIG_AS_ASKED) | program,
        "HostConfig": _kept(host, _AS_ASKED),
    }
    if annotations := host.labels("Annotations"):
        kept["HostConfig"]["Annotations"] = annotations
    if host.has("Init"):
        kept["HostConfig"]["Init"] = host.flag("Init")
    if given.has("StopTimeout"):
        kept["Config"]["StopTimeout"] = given.number("StopTimeout")
    if given.has("Healthcheck") and given.texts("Shell"):
        kept["Config"]["Healthcheck"] = given.raw("Healthcheck")
    return json.dumps(kept, separators=(",", ":")).encode() if any(kept.values()) else b""


def asked_after_update(plain: PlainContainer, changed: Mapping[str, Any]) -> tuple[bytes, Fields]:
    """Apply `changed` to the stored request's HostConfig. Return the serialized request and the new HostConfig."""
    host = as_asked(plain, "HostConfig") | dict(changed)
    kept = {"Config": config_as_asked(plain), "HostConfig": host}
    return json.dumps(kept, separators=(",", ":")).encode(), Fields(host)


def _kept(given: Fields, names: Mapping[str, type]) -> Json:
    """Return the fields among `names` that are non-empty and have the type that clients expect."""
    return {name: value for name, kind in names.items() if (value := given.raw(name)) and type(value) is kind}


def config_as_asked(plain: PlainContainer | None) -> Json:
    """The fields of Config as requested; empty for a task."""
    return as_asked(plain, "Config")


def with_image(local: Local, image: Mapping[str, Any]) -> Local:
    """Return the container with its image's ports and command filled in. `image` is the image's `config` section."""
    asked = config_as_asked(local.plain).get("ExposedPorts") or ()
    entrypoint, command = program(local.task, image)
    return local._replace(
        exposed=tuple(dict.fromkeys([*(image.get("ExposedPorts") or ()), *asked])),
        program=(*(entrypoint or ()), *(command or ())),
    )


def driver_options(shown: Json) -> list[dict[str, str]]:
    """Return the options of the log driver and of each mount's volume driver in a HostConfig."""
    found = [(shown.get("LogConfig") or {}).get("Config")]
    for mount in shown.get("Mounts") or ():
        driver = (mount.get("VolumeOptions") or {}).get("DriverConfig") or {}
        found.append(driver.get("Options"))
    return [options for options in found if options]


def host_config(task: Task, plain: PlainContainer | None) -> Json:
    """HostConfig of a task or a standalone container."""
    spec, resources = task.spec.container, task.spec.resources
    limits = resources.limits
    shown = dict(_USUAL) | _by_its_spec(task)
    if plain is not None and plain.asked:
        # Do not derive these fields from the spec, which also contains the entries that came from Mounts, VolumesFrom,
        # PublishAllPorts and Domainname.
        shown |= {name: _USUAL[name] for name in ("Binds", "PortBindings")}
        if "Domainname" in config_as_asked(plain):
            shown["Sysctls"] = {name: value for name, value in spec.sysctls.items() if name != DOMAIN} or None
    shown |= as_asked(plain, "HostConfig")
    if spec.privileged:
        shown |= {"MaskedPaths": None, "ReadonlyPaths": None}
    if (mode := network_mode(task)).startswith(SHARED):
        # As in Docker, refer to the other container by id, even if the request used its name.
        shown["NetworkMode"] = mode
    if plain is not None and plain.options.pid_namespace_of:
        shown["PidMode"] = SHARED + plain.options.pid_namespace_of
    if plain is not None and plain.options.HasField("umask"):
        shown["Umask"] = plain.options.umask
    period, quota = shown["CpuPeriod"], shown["CpuQuota"]
    return shown | {
        "RestartPolicy": _restart_policy(plain),
        "AutoRemove": plain is not None and plain.auto_remove,
        # 0 if the CPU limit was requested as CpuQuota, which is then shown instead.
        "NanoCpus": 0 if quota > 0 and quota * 10**9 // (period or 100_000) == limits.nano_cpus else limits.nano_cpus,
        "Memory": limits.memory_bytes,
        "MemorySwap": resources.memory_swap_bytes or 2 * limits.memory_bytes,
        "MemoryReservation": resources.reservations.memory_bytes,
        "MemorySwappiness": resources.memory_swappiness if resources.HasField("memory_swappiness") else None,
        "PidsLimit": resources.pids_limit or None,
        "CpuShares": resources.cpu_shares,
        "CpusetCpus": resources.cpuset_cpus,
        "CpusetMems": resources.cpuset_mems,
    }


def _by_its_spec(task: Task) -> Json:
    spec = task.spec.container
    settings = shown_host_config(ServiceSpec(task=task.spec)) | {
        "NetworkMode": network_mode(task),
        "PortBindings": port_map(task.endpoint.ports) if not task.service_id else {},
        "Binds": _binds(spec.mounts) if not task.service_id else [],
        "Mounts": [to_json(each) for each in spec.mounts] if task.service_id else [],
        "CapAdd": [*spec.capability_add],
        "CapDrop": [*spec.capability_drop],
        "ExtraHosts": [f"{name}:{address}" for address, _, name in (line.partition(" ") for line in spec.hosts)],
        "SecurityOpt": written(spec),
        "Devices": [
            {
                "PathOnHost": each.source,
                "PathInContainer": each.target or each.source,
                "CgroupPermissions": each.permissions or "rwm",
            }
            for each in spec.devices
        ],
        "CgroupnsMode": spec.cgroup or ("private" if spec.private_cgroup else ""),
        "DeviceCgroupRules": [*spec.device_rules],
        **{
            name: [{"Path": each.device, "Rate": each.rate} for each in spec.throttles if each.kind == kind]
            for name, kind in THROTTLES.items()
        },
        "ShmSize": spec.shm_size_bytes
        or next((each.tmpfs_size_bytes for each in spec.mounts if each.target == _SHM), 0),
    }
    if task.log_driver.name or task.log_driver.options:
        settings["LogConfig"] = {"Type": task.log_driver.name or "json-file", "Config": dict(task.log_driver.options)}
    return {name: value for name, value in settings.items() if value}


def _binds(mounts: Iterable[Mount]) -> list[str]:
    return [
        f"{each.source}:{each.target}{':ro' if each.read_only else ''}"
        for each in mounts
        if each.source and each.type != Mount.TYPE_TMPFS and ANONYMOUS not in each.volume_labels
    ]


def port_map(given: Iterable[PortConfig], address: str = "") -> Json:
    """Return the published ports by container port. `address` is the HostIp shown for a port bound to all addresses."""
    found: Json = {}
    for port in given:
        key = f"{port.target_port}/{word(PortConfig.Protocol.Name(port.protocol), 'PROTOCOL_')}"
        number = str(port.published_port) if port.published_port else ""
        if port.last_published_port:
            number += f"-{port.last_published_port}"
        found.setdefault(key, []).append({"HostIp": port.host_address or address, "HostPort": number})
    return found


def _restart_policy(plain: PlainContainer | None) -> Json:
    policy = plain.task.spec.restart if plain is not None else RestartPolicy(condition=RestartPolicy.CONDITION_NONE)
    name = {RestartPolicy.CONDITION_NONE: "no", RestartPolicy.CONDITION_ON_FAILURE: "on-failure"}.get(
        policy.condition, "unless-stopped" if plain is not None and plain.unless_stopped else "always"
    )
    return {"Name": name, "MaximumRetryCount": policy.max_attempts}
