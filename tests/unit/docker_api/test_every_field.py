"""Every field of the create requests of Docker API 1.56 has an effect or is refused by name."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from google.protobuf.message import Message

from flota.docker_api.translation.container import Local
from flota.docker_api.translation.container_inspected import inspected
from flota.docker_api.translation.fields import Fields
from flota.docker_api.translation.requests import network_spec, service_spec
from flota.docker_api.translation.standalone import plain_container, update_of
from flota.rpc.errors import FlotaError
from flota.v1.types_pb2 import Mount

IMAGE = {"Cmd": ["sh"], "Entrypoint": ["/e"]}
CONFIG: dict[str, Any] = {
    "Hostname": "h", "Domainname": "example.com", "User": "u", "ExposedPorts": {"80/tcp": {}}, "Tty": True,
    "OpenStdin": True, "Env": ["A=1"], "Cmd": ["a"], "Healthcheck": {"Test": ["CMD", "true"]}, "Volumes": {"/v": {}},
    "WorkingDir": "/w", "Entrypoint": ["/x"], "NetworkDisabled": True, "Labels": {"l": "1"}, "StopSignal": "INT",
    "StopTimeout": 3, "MacAddress": "02:42:ac:11:00:99",
}  # fmt: skip
# These fields concern only the client, images or Windows.
SHOWN_ONLY = {
    "AttachStdin": True, "AttachStdout": True, "AttachStderr": True, "StdinOnce": True, "ArgsEscaped": True,
    "OnBuild": ["RUN x"],
}  # fmt: skip
RATE = [{"Path": "/dev/sda", "Rate": 1000}]
HOST: dict[str, Any] = {
    "CpuShares": 5, "Memory": 1 << 26, "NanoCpus": 10**9, "CgroupParent": "/x", "BlkioWeight": 100,
    "BlkioWeightDevice": [{"Path": "/dev/sda", "Weight": 100}], "BlkioDeviceReadBps": RATE, "BlkioDeviceWriteBps": RATE,
    "BlkioDeviceReadIOps": RATE, "BlkioDeviceWriteIOps": RATE, "CpuQuota": 50000, "CpuRealtimePeriod": 1000,
    "CpuRealtimeRuntime": 1000, "CpusetCpus": "0", "CpusetMems": "0", "Devices": [{"PathOnHost": "/dev/null"}],
    "DeviceCgroupRules": ["c 1:3 rwm"], "DeviceRequests": [{"Count": -1}], "MemoryReservation": 1 << 25,
    "MemorySwap": -1, "MemorySwappiness": 10, "OomKillDisable": True, "PidsLimit": 9,
    "Ulimits": [{"Name": "core", "Soft": 1, "Hard": 1}], "CpuCount": 1, "CpuPercent": 50, "IOMaximumIOps": 9,
    "IOMaximumBandwidth": 9, "Binds": ["/a:/b"], "LogConfig": {"Type": "none", "Config": {}},
    "NetworkMode": "none",
    "PortBindings": {"80/tcp": [{"HostPort": "1"}]}, "RestartPolicy": {"Name": "always"}, "AutoRemove": True,
    "VolumeDriver": "x", "VolumesFrom": ["y"], "CapAdd": ["ALL"], "CapDrop": ["ALL"], "CgroupnsMode": "host",
    "Dns": ["10.0.0.1"], "DnsOptions": ["ndots:1"], "DnsSearch": ["x"], "ExtraHosts": ["a:10.0.0.1"],
    "GroupAdd": ["1"], "IpcMode": "host", "Cgroup": "x", "OomScoreAdj": 5, "PidMode": "host",
    "Privileged": True, "ReadonlyRootfs": True, "SecurityOpt": ["no-new-privileges"], "StorageOpt": {"size": "1G"},
    "Tmpfs": {"/t": ""}, "UTSMode": "host", "UsernsMode": "x", "ShmSize": 1 << 20, "Sysctls": {"a.b": "1"},
    "Runtime": "nvidia", "Isolation": "hyperv", "Mounts": [{"Type": "tmpfs", "Target": "/t"}], "MaskedPaths": [],
    "ReadonlyPaths": [], "Init": True,
}  # fmt: skip
HOST_SHOWN_ONLY = {"ContainerIDFile": "/x", "ConsoleSize": [5, 5], "Annotations": {"a": "b"}}
MOUNT: dict[str, tuple[str, Any]] = {
    "Source": ("volume", "s"), "ReadOnly": ("volume", True), "BindOptions.Propagation": ("bind", "shared"),
    "BindOptions.NonRecursive": ("bind", True), "BindOptions.CreateMountpoint": ("bind", True),
    "BindOptions.ReadOnlyNonRecursive": ("bind", True), "VolumeOptions.NoCopy": ("volume", True),
    "VolumeOptions.Labels": ("volume", {"a": "b"}), "VolumeOptions.Subpath": ("volume", "s"),
    "VolumeOptions.DriverConfig": ("volume", {"Name": "x"}), "ImageOptions.Subpath": ("image", "x"),
    "TmpfsOptions.SizeBytes": ("tmpfs", 5), "TmpfsOptions.Mode": ("tmpfs", 0o700),
    "TmpfsOptions.Options": ("tmpfs", [["exec"], ["uid", "5"]]), "ClusterOptions": ("cluster", {}),
}  # fmt: skip
ENDPOINT: dict[str, Any] = {
    "IPAMConfig": {"IPv4Address": "10.0.0.5"}, "Links": ["a:b"], "Aliases": ["x"], "DriverOpts": {"a": "b"},
    "GwPriority": 5, "MacAddress": "02:42:ac:11:00:99",
}  # fmt: skip


def made(host: dict[str, Any] | None = None, endpoint: dict[str, Any] | None = None, **config: Any) -> bytes:
    networking = {"EndpointsConfig": {"bridge": endpoint or {}}}
    given = {"Image": "i", "HostConfig": host or {}, "NetworkingConfig": networking, **config}
    plain = plain_container("c", Fields(given), IMAGE, lent={"y": [Mount(source="data", target="/data")]})
    plain.asked = b""
    return plain.SerializeToString(deterministic=True)


def _does_something(field: str, **given: Any) -> None:
    refused, whole = "", b""
    try:
        whole = made(**given)
    except FlotaError as error:
        refused = str(error)
    assert field in refused if refused else whole != made(), f"{field} is taken without effect, or refused: {refused}"


@pytest.mark.parametrize("field", CONFIG)
def test_each_config_field_has_an_effect_or_is_refused(field: str) -> None:
    if field == "ExposedPorts":
        _does_something(field, host={"PublishAllPorts": True}, ExposedPorts=CONFIG[field])
    else:
        _does_something(field, **{field: CONFIG[field]})


@pytest.mark.parametrize("field", HOST)
def test_each_host_config_field_has_an_effect_or_is_refused(field: str) -> None:
    # A volume driver matters only with a volume.
    _does_something(field, host={field: HOST[field]} | ({"Binds": ["v:/v"]} if field == "VolumeDriver" else {}))


def _inspected(host: dict[str, Any], **config: Any) -> dict[str, Any]:
    given = Fields({"Image": "i", "HostConfig": host, **config})
    plain = plain_container("c", given, IMAGE, lent={"y": [Mount(source="data", target="/data")]})
    return inspected(Local(plain.task, plain), {}, IMAGE, {})


@pytest.mark.parametrize("field", [*CONFIG, *HOST])
def test_inspect_returns_each_given_field_and_changes_nothing_else(field: str) -> None:
    usual = _inspected({})
    part, value = ("HostConfig", HOST[field]) if field in HOST else ("Config", CONFIG[field])
    with suppress(FlotaError):
        shown = _inspected({field: value}) if field in HOST else _inspected({}, **{field: value})
        assert shown[part][field] == (value | {"MaximumRetryCount": 0} if field == "RestartPolicy" else value)
        changed = {name for name, one in shown["HostConfig"].items() if one and one != usual["HostConfig"].get(name)}
        assert changed <= {field, "MemorySwap", "NetworkMode"}


def test_an_updated_cpu_quota_is_shown_and_uses_the_containers_cpu_period() -> None:
    plain = plain_container("c", Fields({"Image": "i", "HostConfig": {"CpuPeriod": 50000, "CpuQuota": 25000}}), IMAGE)
    request = update_of(plain, Fields({"CpuQuota": 50000}))
    assert request.resources.limits.nano_cpus == 10**9
    plain.asked = request.asked
    plain.task.spec.resources.CopyFrom(request.resources)
    shown = inspected(Local(plain.task, plain), {}, IMAGE, {})["HostConfig"]
    assert (shown["CpuPeriod"], shown["CpuQuota"], shown["NanoCpus"]) == (50000, 50000, 0)


@pytest.mark.parametrize("field", ENDPOINT)
def test_each_endpoint_field_has_an_effect_or_is_refused(field: str) -> None:
    _does_something(field, endpoint={field: ENDPOINT[field]})
    with pytest.raises(FlotaError, match="LinkLocalIPs"):
        made(endpoint={"IPAMConfig": {"LinkLocalIPs": ["169.254.1.1"]}})


@pytest.mark.parametrize("field", MOUNT)
def test_each_mount_field_has_an_effect_or_is_refused(field: str) -> None:
    kind, value = MOUNT[field]
    name, _, inner = field.partition(".")
    plain = {"Type": kind, "Target": "/t"} | ({"Source": "i"} if kind == "image" else {})
    if kind == "cluster":
        with pytest.raises(FlotaError, match=kind):
            made(host={"Mounts": [plain]})
    else:
        whole = made(host={"Mounts": [plain | {name: {inner: value} if inner else value}]})
        assert whole != made(host={"Mounts": [plain]}), f"{field} is taken without effect"


def test_client_side_fields_and_defaults_copied_from_inspect_are_ignored() -> None:
    assert made(host=HOST_SHOWN_ONLY, **SHOWN_ONLY) == made()
    assert made(host={"Runtime": "runc", "MaskedPaths": ["/proc/kcore"], "ReadonlyPaths": ["/proc/bus"]}) == made()
    known = {"IPAddress": "172.17.0.2", "MacAddress": "02:42:ac:11:00:02", "NetworkID": "x", "Gateway": "172.17.0.1"}
    assert made(endpoint=known) == made()


NETWORK: dict[str, Any] = {
    "Name": "n", "Scope": "swarm", "Internal": True, "Attachable": True, "Ingress": True, "ConfigOnly": True,
    "ConfigFrom": {"Network": "x"}, "IPAM": {"Config": [{"Subnet": "10.0.0.0/24"}]}, "EnableIPv4": False,
    "EnableIPv6": True, "Options": {"encrypted": ""}, "Labels": {"a": "b"},
}  # fmt: skip
SERVICE: dict[str, Any] = {
    "Name": "s", "Labels": {"a": "b"}, "Mode": {"Global": {}}, "UpdateConfig": {"Parallelism": 2},
    "RollbackConfig": {"Parallelism": 2}, "EndpointSpec": {"Mode": "dnsrr"},
}  # fmt: skip
TASK: dict[str, Any] = {
    "PluginSpec": {"Name": "x"}, "NetworkAttachmentSpec": {"ContainerID": "x"}, "Runtime": "plugin",
    "Resources": {"Limits": {"Pids": 5}}, "RestartPolicy": {"Condition": "none"}, "Networks": [{"Target": "n"}],
    "Placement": {"Constraints": ["node.role==worker"]}, "LogDriver": {"Name": "none"}, "ForceUpdate": 1,
}  # fmt: skip
CONTAINER: dict[str, Any] = {
    "Image": "x", "Labels": {"a": "b"}, "Command": ["a"], "Args": ["a"], "Hostname": "h", "Env": ["A=1"], "Dir": "/",
    "User": "u", "Groups": ["1"], "Privileges": {"CredentialSpec": {"File": "x"}}, "Init": True, "StopSignal": "INT",
    "TTY": True, "OpenStdin": True, "ReadOnly": True, "Mounts": [{"Target": "/a"}], "StopGracePeriod": 10**9,
    "Healthcheck": {"Test": ["NONE"]}, "Hosts": ["10.0.0.1 a"], "DNSConfig": {"Search": ["x"]},
    "Secrets": [{"SecretID": "1", "SecretName": "s"}], "Configs": [{"ConfigID": "1", "ConfigName": "s"}],
    "Isolation": "hyperv", "Sysctls": {"a.b": "1"}, "CapabilityAdd": ["ALL"], "CapabilityDrop": ["ALL"],
    "Ulimits": [{"Name": "core", "Soft": 1, "Hard": 1}], "OomScoreAdj": 5,
}  # fmt: skip


def _differs(field: str, read: Callable[[Fields], Message], usual: dict[str, Any], asked: dict[str, Any]) -> None:
    refused, same = "", False
    try:
        same = read(Fields(asked)) == read(Fields(usual))
    except FlotaError as error:
        refused = str(error)
    assert field in refused if refused else not same, f"{field} is taken without effect, or refused: {refused}"


@pytest.mark.parametrize("field", NETWORK)
def test_each_network_field_has_an_effect_or_is_refused(field: str) -> None:
    _differs(field, network_spec, {}, {field: NETWORK[field]})
    with pytest.raises(FlotaError, match="Driver"):
        network_spec(Fields({"IPAM": {"Driver": "other"}}))


@pytest.mark.parametrize("field", [*SERVICE, *TASK, *CONTAINER])
def test_each_service_field_has_an_effect_or_is_refused(field: str) -> None:
    if field in SERVICE:
        _differs(field, service_spec, {}, {field: SERVICE[field]})
    if field in TASK:
        _differs(field, service_spec, {}, {"TaskTemplate": {field: TASK[field]}})
    if field in CONTAINER:
        _differs(field, service_spec, {}, {"TaskTemplate": {"ContainerSpec": {field: CONTAINER[field]}}})
