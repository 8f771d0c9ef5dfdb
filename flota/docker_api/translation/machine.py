"""This machine in the format of Docker's GET /info and /version."""

import datetime
import os
import platform
from collections.abc import Sequence

from flota.base.files import path_checks
from flota.specs.docker_api.docker_json import to_json
from flota.specs.docker_api.responses import cluster as cluster_shape
from flota.specs.docker_api.shapes import Json
from flota.specs.docker_api.values import word
from flota.specs.logs import log_drivers
from flota.v1.local_pb2 import InfoResponse
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.types_pb2 import NodeRole

# GOARCH value → the kernel's name for the architecture.
_MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
_HUB = {"Name": "docker.io", "Mirrors": [], "Secure": True, "Official": True}
_GO = {kernel: go for go, kernel in _MACHINES.items()}


def is_manager(info: InfoResponse) -> bool:
    """Whether this node is a manager, which can answer questions about the cluster."""
    return info.state == InfoResponse.STATE_ACTIVE and info.role == NodeRole.NODE_ROLE_MANAGER


def swarm_header(info: InfoResponse) -> str:
    """The Swarm header of GET /_ping."""
    state = word(InfoResponse.State.Name(info.state), "STATE_")
    if info.state != InfoResponse.STATE_ACTIVE:
        return state
    return f"{state}/{'manager' if is_manager(info) else 'worker'}"


def swarm_of(info: InfoResponse) -> Json:
    """The Swarm section of /info, built from local data only."""
    return {
        "NodeID": info.node_id,
        "NodeAddr": info.node_address,
        "LocalNodeState": word(InfoResponse.State.Name(info.state), "STATE_"),
        "ControlAvailable": is_manager(info),
        "Error": info.error,
        "RemoteManagers": [{"NodeID": each.node_id, "Addr": each.address} for each in info.managers] or None,
    }


def with_cluster(swarm: Json, cluster: Cluster, nodes: list[Node]) -> Json:
    """The Swarm section, with a manager's data added."""
    managers = sum(1 for node in nodes if node.role == NodeRole.NODE_ROLE_MANAGER)
    return swarm | {"Nodes": len(nodes), "Managers": managers, "Cluster": cluster_shape(cluster)}


def info_of(info: InfoResponse, swarm: Json, states: Sequence[str]) -> Json:
    """Return the response of GET /info. `states` holds the status of each container."""
    description = info.description
    kernel = os.uname()
    release = _os_release()
    return {
        "ID": info.node_id or description.hostname,
        "Containers": len(states),
        "ContainersRunning": states.count("running"),
        "ContainersPaused": states.count("paused"),
        "ContainersStopped": len(states) - states.count("running") - states.count("paused"),
        "Images": info.images,
        "Driver": "overlay2",
        "DriverStatus": [["Backing Filesystem", "overlayfs"]],
        "SystemStatus": None,
        "Plugins": {
            "Volume": ["local"],
            "Network": ["bridge", "host", "ipvlan", "macvlan", "null", "overlay"],
            "Authorization": None,
            "Log": [*log_drivers.NAMES],
        },
        "MemoryLimit": True,
        "SwapLimit": True,
        "CpuCfsPeriod": True,
        "CpuCfsQuota": True,
        "CPUShares": True,
        "CPUSet": True,
        "PidsLimit": True,
        "IPv4Forwarding": True,
        "BridgeNfIptables": True,
        "BridgeNfIp6tables": True,
        "Debug": False,
        "OomKillDisable": False,
        "LoggingDriver": "json-file",
        "CgroupDriver": "cgroupfs",
        "CgroupVersion": "2" if path_checks.exists("/sys/fs/cgroup/cgroup.controllers") else "1",
        "NEventsListener": 0,
        "SystemTime": datetime.datetime.now(datetime.UTC).isoformat().replace("+00:00", "Z"),
        "KernelVersion": kernel.release,
        "OperatingSystem": release.get("PRETTY_NAME", "Linux"),
        "OSVersion": release.get("VERSION_ID", ""),
        "OSType": description.platform.os or "linux",
        "Architecture": _MACHINES.get(description.platform.architecture, description.platform.architecture),
        "IndexServerAddress": "https://index.docker.io/v1/",
        "RegistryConfig": {
            "InsecureRegistryCIDRs": ["127.0.0.0/8"],
            "IndexConfigs": {"docker.io": _HUB},
            "Mirrors": [],
        },
        "NCPU": int(description.resources.nano_cpus // 1_000_000_000),
        "MemTotal": description.resources.memory_bytes,
        "GenericResources": [to_json(each) for each in description.resources.generic] or None,
        "DockerRootDir": info.state_directory,
        "HttpProxy": "",
        "HttpsProxy": "",
        "NoProxy": "",
        "Name": description.hostname,
        "Labels": [f"{key}={value}" for key, value in sorted(description.engine.labels.items())],
        "ExperimentalBuild": False,
        "ServerVersion": info.version,
        "Runtimes": {info.runtime: {"path": info.runtime}} if info.runtime else {},
        "DefaultRuntime": info.runtime,
        "Swarm": swarm,
        "LiveRestoreEnabled": True,
        "Isolation": "",
        "InitBinary": "catatonit",
        "ContainerdCommit": {"ID": ""},
        "RuncCommit": {"ID": info.runtime_version},
        "InitCommit": {"ID": ""},
        "SecurityOptions": ["name=seccomp,profile=builtin"],
        "Warnings": None,
    }


def _os_release() -> dict[str, str]:
    try:
        return platform.freedesktop_os_release()
    except OSError:
        return {}


def architecture_of(info: InfoResponse) -> str:
    """Return the CPU architecture as a GOARCH value."""
    return _GO.get(info.description.platform.architecture, info.description.platform.architecture)


def version_of(info: InfoResponse, newest: str, oldest: str) -> Json:
    """GET /version"""
    kernel = os.uname()
    arch = architecture_of(info)
    details = {
        "ApiVersion": newest,
        "Arch": arch,
        "Experimental": "false",
        "KernelVersion": kernel.release,
        "MinAPIVersion": oldest,
        "Os": "linux",
    }
    components = [{"Name": "Engine", "Version": info.version, "Details": details}]
    if info.runtime:
        components.append({"Name": info.runtime, "Version": info.runtime_version, "Details": {}})
    return {
        "Platform": {"Name": "flota"},
        "Components": components,
        "Version": info.version,
        "ApiVersion": newest,
        "MinAPIVersion": oldest,
        "GitCommit": "",
        "GoVersion": "",
        "Os": "linux",
        "Arch": arch,
        "KernelVersion": kernel.release,
        "BuildTime": "",
    }
