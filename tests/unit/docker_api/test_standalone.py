"""Translation of `docker run` requests into standalone containers."""

import json
from typing import Any

import pytest

from flota.docker_api.translation.container import log_attributes
from flota.docker_api.translation.fields import Fields
from flota.docker_api.translation.host_config import port_map
from flota.docker_api.translation.standalone import attachment, gateway_priority, plain_container, update_of
from flota.rpc.errors import FlotaError, InvalidArgument, Unsupported
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.types_pb2 import Mount, RestartPolicy


def container(host: dict[str, Any] | None = None, image: dict[str, Any] | None = None, **config: Any) -> PlainContainer:
    return plain_container(
        "c", Fields({"Image": "busybox", "HostConfig": host or {}, **config}), image or {"Cmd": ["sh"]}
    )


def test_the_image_config_provides_defaults() -> None:
    image = {"Entrypoint": ["/e"], "Cmd": ["a"], "Env": ["X=1"], "User": "u", "WorkingDir": "/w", "Labels": {"l": "1"}}
    spec = container(image=image, Env=["X=2"]).task.spec.container
    assert (list(spec.command), list(spec.args), list(spec.env)) == (["/e"], ["a"], ["X=2"])
    assert (spec.user, spec.dir, dict(spec.labels)) == ("u", "/w", {"l": "1"})
    own = container(image=image, Entrypoint=["/mine"]).task.spec.container
    assert (list(own.command), list(own.args)) == (["/mine"], []), "one's own entrypoint takes nothing of the command"
    none = container(image=image, Entrypoint=[""], Cmd=["b"]).task.spec.container
    assert (list(none.command), list(none.args)) == (["b"], []), "without the image's entrypoint"
    emptied = container(image=image, Entrypoint=[]).task.spec.container
    assert (list(emptied.command), list(emptied.args)) == (["a"], []), "the image's command is the program"
    with pytest.raises(InvalidArgument, match="no command specified"):
        container(image=image, Entrypoint=[""])


def test_binds_ports_and_networks() -> None:
    ports = {"80/tcp": [{"HostIp": "", "HostPort": "8080"}], "53/udp": [{"HostIp": "0.0.0.0", "HostPort": ""}]}
    made = container({"Binds": ["/a:/b:ro", "data:/d"], "PortBindings": ports, "NetworkMode": "lan"})
    mounts = [(one.type, one.source, one.target, one.read_only) for one in made.task.spec.container.mounts]
    assert mounts == [(Mount.TYPE_BIND, "/a", "/b", True), (Mount.TYPE_VOLUME, "data", "/d", False)]
    assert [(one.published_port, one.target_port) for one in made.task.endpoint.ports] == [(8080, 80), (0, 53)]
    assert [one.target for one in made.task.spec.networks] == ["lan"]
    assert [one.target for one in container().task.spec.networks] == ["bridge"]


@pytest.mark.parametrize("binding", [None, [], [{}], [{"HostIp": "", "HostPort": ""}]])
def test_a_port_without_a_binding_gets_any_free_one(binding: Any) -> None:
    [port] = container({"PortBindings": {"80/tcp": binding}}).task.endpoint.ports
    assert (port.published_port, port.target_port) == (0, 80)


def test_container_network_mode_conflicts_with_ports_and_dns() -> None:
    mode = {"NetworkMode": "container:web"}
    assert [one.target for one in container(mode).task.spec.networks] == ["container:web"]
    with pytest.raises(InvalidArgument, match="port publishing"):
        container(mode | {"PortBindings": {"80/tcp": [{"HostPort": "80"}]}})
    with pytest.raises(InvalidArgument, match="dns and the network mode"):
        container(mode | {"Dns": ["192.0.2.1"]})


def test_a_host_port_range_is_kept_as_a_range() -> None:
    ports = {"80/tcp": [{"HostPort": "8000-8010"}], "81/tcp": [{"HostPort": "9-9"}]}
    made = container({"PortBindings": ports}).task.endpoint.ports
    assert [(one.published_port, one.last_published_port) for one in made] == [(8000, 8010), (9, 0)]
    assert port_map(made)["80/tcp"] == [{"HostIp": "", "HostPort": "8000-8010"}]


def test_shm_size_sets_the_size_of_dev_shm() -> None:
    [mount] = container({"ShmSize": 1 << 20}).task.spec.container.mounts
    assert (mount.target, mount.tmpfs_size_bytes, mount.tmpfs_mode) == ("/dev/shm", 1 << 20, 0o1777)
    own = container({"ShmSize": 1 << 20, "Tmpfs": {"/dev/shm": "size=2m"}}).task.spec.container.mounts
    assert [mount.tmpfs_size_bytes for mount in own] == [2 << 20]
    assert not container({"ShmSize": 0}).task.spec.container.mounts


def test_bind_volume_and_tmpfs_syntax_is_parsed() -> None:
    binds = ["/a:/b:cached", "/v", "data:/d:rw,delegated"]
    tmpfs = {"/run": "exec,uid=1000,size=64m,mode=755,nosuid", "/big": "size=50%,ro"}
    mounts = container({"Binds": binds, "Tmpfs": tmpfs}).task.spec.container.mounts
    assert [(one.source, one.target) for one in mounts[:3]] == [("/a", "/b"), ("", "/v"), ("data", "/d")]
    assert (mounts[3].tmpfs_size_bytes, mounts[3].tmpfs_mode) == (64 << 20, 0o755)
    assert (list(mounts[3].tmpfs_options), list(mounts[4].tmpfs_options)) == (["exec", "uid=1000"], ["size=50%"])
    assert mounts[4].read_only
    with pytest.raises(Unsupported, match="'upperdir=/etc' of the tmpfs /t"):
        container({"Tmpfs": {"/t": "upperdir=/etc"}})


def test_image_volumes_become_anonymous_volumes_unless_mounted() -> None:
    image = {"Cmd": ["sh"], "Volumes": {"/data/": {}, "/log": {}}}
    mounts = container({"Binds": ["mine:/data"]}, image).task.spec.container.mounts
    assert [(one.source, one.target) for one in mounts] == [("mine", "/data"), ("", "/log")]


def test_volumes_from_copies_the_mounts_of_another_container() -> None:
    theirs = [
        Mount(type=Mount.TYPE_VOLUME, source="a1", target="/data", volume_labels={ANONYMOUS: ""}),
        Mount(type=Mount.TYPE_BIND, source="/etc", target="/host", read_only=True),
        Mount(type=Mount.TYPE_TMPFS, target="/run"),
    ]

    def mounts(*places: str, **host: Any) -> list[tuple[str, str, bool]]:
        given = {"Image": "x", "HostConfig": {"VolumesFrom": places, **host}, "Volumes": {"/data": {}}}
        made = plain_container("c", Fields(json.loads(json.dumps(given))), {"Cmd": ["sh"]}, lent={"db": theirs})
        assert not any(ANONYMOUS in each.volume_labels for each in made.task.spec.container.mounts)
        return [(each.source, each.target, each.read_only) for each in made.task.spec.container.mounts]

    assert mounts("db") == [("a1", "/data", False), ("/etc", "/host", True)]
    assert mounts("db:ro") == [("a1", "/data", True), ("/etc", "/host", True)]
    assert mounts("db", Binds=["mine:/data"]) == [("mine", "/data", False), ("/etc", "/host", True)]
    with pytest.raises(InvalidArgument, match=r"HostConfig\.VolumesFrom 'db:shared'"):
        mounts("db:shared")
    with pytest.raises(InvalidArgument, match="Duplicate mount point: /d"):
        mounts(Binds=["a:/d", "b:/d"])


def test_restart_policies() -> None:
    made = container({"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}}).task.spec.restart
    assert (made.condition, made.max_attempts) == (RestartPolicy.CONDITION_ON_FAILURE, 3)
    assert container().task.spec.restart.condition == RestartPolicy.CONDITION_NONE
    assert container({"RestartPolicy": {"Name": "unless-stopped"}}).unless_stopped


@pytest.mark.parametrize(
    ("host", "kind", "said"),
    [
        ({"IpcMode": "container:x"}, Unsupported, "HostConfig.IpcMode"),
        ({"BlkioWeight": 500}, Unsupported, "HostConfig.BlkioWeight"),
        ({"NetworkMode": "container:x"}, InvalidArgument, "conflicting options: hostname and the network mode"),
        ({"PortBindings": {"80/tcp": [{"HostIp": "eth0", "HostPort": "1"}]}}, InvalidArgument, "host address"),
        ({"PortBindings": {"80/tcp": [{"HostPort": "70000"}]}}, InvalidArgument, "a port from 0 to 65535"),
        ({"PortBindings": {"80/tcp": [{"HostPort": "90-80"}]}}, InvalidArgument, "the smaller port first"),
        ({"Binds": ["/a:/b:ro:x"]}, InvalidArgument, "SOURCE:.TARGET"),
        ({"Binds": ["/a:ro"]}, InvalidArgument, "absolute path"),
        ({"Binds": ["/a:/b:odd"]}, InvalidArgument, "no option 'odd'"),
        ({"RestartPolicy": {"Name": "perhaps"}}, InvalidArgument, "unknown policy 'perhaps'"),
        ({"AutoRemove": True, "RestartPolicy": {"Name": "always"}}, InvalidArgument, "AutoRemove"),
        ({"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": -1}}, InvalidArgument, "negative"),
        ({"ExtraHosts": ["odd"]}, InvalidArgument, "HOST:ADDRESS"),
        ({"UTSMode": "host"}, InvalidArgument, "conflicting options: hostname and the UTS mode"),
        ({"StopSignal": "BOGUS"}, InvalidArgument, "invalid stop signal 'BOGUS'"),
        ({"WorkingDir": "here"}, InvalidArgument, "the working directory 'here' is invalid"),
    ],
)
def test_invalid_and_unsupported_settings_are_refused(host: dict[str, Any], kind: type[FlotaError], said: str) -> None:
    config = {name: host[name] for name in ("StopSignal", "WorkingDir") if name in host}
    with pytest.raises(kind, match=said):
        container(host, Hostname="web", **config)


def test_a_log_pattern_needs_the_syntax_of_re2() -> None:
    container({"LogConfig": {"Config": {"env-regex": "^([A-Z]+_?)+_ID$"}}})
    with pytest.raises(InvalidArgument, match="RE2's syntax is needed"):
        container({"LogConfig": {"Config": {"env-regex": "^(?!SECRET)"}}})


def test_log_options_select_the_labels_and_variables_for_log_details() -> None:
    options = {"labels": "tier,none", "env": "TZ"}
    made = container({"LogConfig": {"Config": options}}, Labels={"tier": "web", "x": "1"}, Env=["TZ=UTC", "A=1"])
    assert log_attributes(made.task) == {"TZ": "UTC", "tier": "web"}


def test_an_update_changes_only_the_given_fields() -> None:
    plain = PlainContainer()
    plain.task.id = "c1"
    plain.task.spec.resources.limits.memory_bytes = 64 << 20
    plain.task.spec.resources.limits.nano_cpus = 500_000_000
    request = update_of(plain, Fields({"Memory": 0, "CpuQuota": 200_000, "CpuPeriod": 100_000, "PidsLimit": 50}))
    assert request.resources.limits.memory_bytes == 64 << 20
    assert request.resources.limits.nano_cpus == 2_000_000_000
    assert request.resources.pids_limit == 50
    assert not request.HasField("restart")
    request = update_of(plain, Fields({"PidsLimit": -1, "RestartPolicy": {"Name": "unless-stopped"}}))
    assert (request.resources.pids_limit, request.unless_stopped) == (0, True)
    request = update_of(plain, Fields({"CpuShares": 512, "CpusetCpus": "0"}))
    assert (request.resources.cpu_shares, request.resources.cpuset_cpus) == (512, "0")
    with pytest.raises(Unsupported, match="BlkioWeight"):
        update_of(plain, Fields({"BlkioWeight": 500}))


def test_a_network_connect_endpoint_becomes_an_attachment() -> None:
    ipam = {"IPv4Address": "10.0.1.9", "IPv6Address": "FD00::9"}
    endpoint = Fields({"Aliases": ["db"], "IPAMConfig": ipam, "GwPriority": -1, "Links": None, "DriverOpts": {}})
    wanted = attachment("lan", endpoint)
    assert (wanted.target, list(wanted.aliases), list(wanted.addresses)) == ("lan", ["db"], ["10.0.1.9", "fd00::9"])
    assert gateway_priority(endpoint) == -1
    networking = {"EndpointsConfig": {"lan": {"GwPriority": 7}}}
    assert dict(container({"NetworkMode": "lan"}, NetworkingConfig=networking).gateway_priorities) == {"lan": 7}


@pytest.mark.parametrize(
    ("endpoint", "kind", "said"),
    [
        ({"IPAMConfig": {"IPv4Address": "10.0.1"}}, InvalidArgument, "Invalid IPv4 address: 10.0.1"),
        ({"IPAMConfig": {"IPv6Address": "10.0.1.1"}}, InvalidArgument, "Invalid IPv6 address: 10.0.1.1"),
        ({"DriverOpts": {"com.docker.network.endpoint.ifname": "b"}}, Unsupported, "DriverOpts"),
        ({"GwPriority": 1 << 40}, InvalidArgument, "GwPriority"),
    ],
)
def test_invalid_and_unsupported_endpoint_settings_are_refused(
    endpoint: dict[str, Any], kind: type[FlotaError], said: str
) -> None:
    with pytest.raises(kind, match=said):
        print(gateway_priority(Fields(endpoint)), attachment("lan", Fields(endpoint)))
