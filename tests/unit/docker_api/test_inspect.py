"""What `docker inspect` and `docker ps` show of the request that has created a container."""

from contextlib import suppress
from typing import Any

import pytest

from flota.docker_api import selection
from flota.docker_api.filters import Filters
from flota.docker_api.translation import original_spec
from flota.docker_api.translation.container import Local, listed
from flota.docker_api.translation.container_inspected import inspected
from flota.docker_api.translation.fields import Fields
from flota.docker_api.translation.standalone import plain_container, update_of
from flota.rpc.errors import FlotaError
from flota.v1.types_pb2 import Mount, Throttle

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
    "ReadonlyPaths": [], "Init": True, "Umask": 0o77,
}  # fmt: skip
HOST_SHOWN_ONLY = {"ContainerIDFile": "/x", "ConsoleSize": [5, 5], "Annotations": {"a": "b"}}


def made(host: dict[str, Any] | None = None, endpoint: dict[str, Any] | None = None, **config: Any) -> bytes:
    networking = {"EndpointsConfig": {"bridge": endpoint or {}}}
    given = {"Image": "i", "HostConfig": host or {}, "NetworkingConfig": networking, **config}
    plain = plain_container("c", Fields(given), IMAGE, lent={"y": [Mount(source="data", target="/data")]})
    plain.asked = b""
    return plain.SerializeToString(deterministic=True)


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


def test_client_side_fields_and_defaults_copied_from_inspect_are_ignored() -> None:
    assert made(host=HOST_SHOWN_ONLY, **SHOWN_ONLY) == made()
    assert made(host={"Runtime": "runc", "MaskedPaths": ["/proc/kcore"], "ReadonlyPaths": ["/proc/bus"]}) == made()
    known = {"IPAddress": "172.17.0.2", "MacAddress": "02:42:ac:11:00:02", "NetworkID": "x", "Gateway": "172.17.0.1"}
    assert made(endpoint=known) == made()


@pytest.mark.parametrize(("asked", "is_found"), [("a", True), ("a=b", True), ("a=c", False), ("label", False)])
def test_containers_are_listed_and_filtered_by_annotation(asked: str, is_found: bool) -> None:
    given = {"Image": "i", "Labels": {"label": "x"}, "HostConfig": {"Annotations": {"a": "b"}}}
    plain = plain_container("c", Fields(given), IMAGE)
    local = Local(plain.task, plain)
    wanted = Filters(f'{{"annotation": ["{asked}"]}}', selection.CONTAINERS)
    assert selection.CONTAINERS["annotation"](wanted, selection.Container(local)) == is_found
    assert listed(local, {}, 0)["HostConfig"]["Annotations"] == {"a": "b"}


def test_a_umask_of_0_differs_from_none() -> None:
    assert _inspected({"Umask": 0})["HostConfig"]["Umask"] == 0
    assert "Umask" not in _inspected({"Umask": None})["HostConfig"]


@pytest.mark.parametrize(
    ("value", "is_new_api", "is_cleared"), [([], True, True), ([], False, False), (None, True, False)]
)
def test_an_empty_list_clears_the_io_limits_of_its_kind(value: Any, is_new_api: bool, is_cleared: bool) -> None:
    host = {"BlkioDeviceReadBps": RATE, "BlkioDeviceWriteBps": RATE}
    plain = plain_container("c", Fields({"Image": "i", "HostConfig": host}), IMAGE)
    request = update_of(plain, Fields({"BlkioDeviceReadBps": value}), clears_throttles=is_new_api)
    assert list(request.cleared_throttles) == [Throttle.KIND_READ_BYTES] * is_cleared
    plain.asked = request.asked or plain.asked
    shown = inspected(Local(plain.task, plain), {}, IMAGE, {})["HostConfig"]
    assert (shown["BlkioDeviceReadBps"], shown["BlkioDeviceWriteBps"]) == ([] if is_cleared else RATE, RATE)


@pytest.mark.parametrize(
    ("now", "is_shown"),
    [
        ({"ReadOnly": True}, True),
        ({}, False),
        ({"ReadOnly": True, "BindOptions": {"ReadOnlyNonRecursive": True}}, False),
    ],
)
def test_a_mount_is_shown_as_forced_read_only_while_it_is_read_only(now: dict[str, Any], is_shown: bool) -> None:
    """A client that writes back what it has read must not be refused."""

    def service(**mount: Any) -> dict[str, Any]:
        return {"TaskTemplate": {"ContainerSpec": {"Mounts": [{"Type": "bind", "Target": "/t", **mount}]}}}

    notes = original_spec.remember(Fields(service(ReadOnly=True, BindOptions={"ReadOnlyForceRecursive": True})))
    original_spec.restore(shown := service(**now), notes, defaults=True)
    (mount,) = shown["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert ("ReadOnlyForceRecursive" in mount.get("BindOptions", {})) == is_shown
