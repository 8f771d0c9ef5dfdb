"""The migration plan that is derived from a Docker swarm's objects."""

import base64
from typing import Any

import pytest

from flota.docker_api.docker_swarm import DockerSwarm
from flota.docker_api.migration import MigrationPlan, ThisSwarm, plan
from flota.v1.specs_pb2 import ClusterSpec, ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec

NETWORK: dict[str, Any] = {
    "Id": "n1", "Name": "back", "Scope": "swarm", "Driver": "overlay", "Attachable": True, "Ingress": False,
    "IPAM": {"Driver": "default", "Config": [{"Subnet": "10.0.1.0/24"}]}, "Labels": {"a": "b"},
    "Options": {"com.docker.network.driver.overlay.vxlanid_list": "4097"},
}  # fmt: skip
OTHERS = [
    NETWORK | {"Id": "n2", "Name": "ingress", "Ingress": True},
    NETWORK | {"Id": "n3", "Name": "bridge", "Scope": "local", "Driver": "bridge"},
]
CONFIG = {"ID": "c1", "Spec": {"Name": "page", "Data": base64.b64encode(b"shown").decode()}}
SECRET = {"ID": "s1", "Spec": {"Name": "password", "Labels": {"x": "y"}}}
SERVICE: dict[str, Any] = {
    "ID": "v1",
    "Spec": {
        "Name": "db",
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "busybox",
                "Secrets": [{"SecretID": "s1", "SecretName": "password", "File": {"Name": "password"}}],
                "Configs": [{"ConfigID": "c1", "ConfigName": "page", "File": {"Name": "/page"}}],
                "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}],
            },
            "Placement": {"Constraints": ["node.hostname==old"]},
            "Networks": [{"Target": "n1", "Aliases": ["store"]}],
        },
        "Mode": {"Global": {}},
    },
}
NODE = {"Spec": {"Labels": {"zone": "east"}}, "Description": {"Hostname": "old"}}


def planned(secrets: dict[str, bytes] | None = None, **here: set[str]) -> MigrationPlan:
    source = DockerSwarm([NETWORK, *OTHERS], [CONFIG], [SECRET], [SERVICE], [NODE], volumes=[{"Name": "data"}])
    return plan(source, ThisSwarm(here), secrets or {})


def test_objects_are_planned_in_order_and_referenced_by_name() -> None:
    made = planned({"password": b"hidden"})
    assert [(step.kind, step.name) for step in made.steps] == [
        ("network", "back"), ("config", "page"), ("secret", "password"), ("service", "db"),
    ]  # fmt: skip
    assert made.blocked == []
    network, config, secret, service = (step.spec for step in made.steps)
    assert isinstance(network, NetworkSpec)
    assert (network.attachable, list(network.ipam), dict(network.driver.options)) == (True, [], {})
    assert isinstance(config, ConfigSpec)
    assert config.data == b"shown"
    assert isinstance(secret, SecretSpec)
    assert (secret.data, dict(secret.annotations.labels)) == (b"hidden", {"x": "y"})
    assert isinstance(service, ServiceSpec)
    task = service.task
    assert (task.networks[0].target, list(task.networks[0].aliases)) == ("back", ["store"])
    assert (task.container.secrets[0].secret_id, task.container.secrets[0].secret_name) == ("", "password")
    assert (task.container.configs[0].config_id, task.container.configs[0].config_name) == ("", "page")


def test_traefik_labels_become_routes_unless_traefik_is_migrated_too() -> None:
    def service(name: str, **more: Any) -> dict[str, Any]:
        return {"Spec": {"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": name}}, **more}}

    app = service("app", Labels={"traefik.http.routers.r.rule": "Host(`a.b`)"})
    traefik = service("traefik", EndpointSpec={"Ports": [{"TargetPort": 80, "PublishedPort": 80}]})
    for others, hosts, note in (([], ["a.b"], "become routes: a.b"), ([traefik], [], "left to service traefik")):
        step = plan(DockerSwarm(services=[app, *others]), ThisSwarm(), {}).steps[0]
        assert [route.host for route in step.spec.routes] == hosts
        assert note in step.notes[0]


@pytest.mark.parametrize(("stack", "hosts"), [("shop", []), ("other", ["a.b"])])
def test_labels_are_left_to_a_traefik_of_the_same_stack_on_any_port(stack: str, hosts: list[str]) -> None:
    def service(name: str, stack: str, labels: dict[str, str]) -> dict[str, Any]:
        labels = labels | {"com.docker.stack.namespace": stack}
        container = {"Image": name, "Args": ["--entrypoints.web.address=:80"]}
        return {"Spec": {"Name": name, "Labels": labels, "TaskTemplate": {"ContainerSpec": container}}}

    services = [service("app", "shop", {"traefik.http.routers.r.rule": "Host(`a.b`)"}), service("traefik", stack, {})]
    step = plan(DockerSwarm(services=services), ThisSwarm(), {}).steps[0]
    assert [route.host for route in step.spec.routes] == hosts


WEB = "--entrypoints.web.address=:80"


@pytest.mark.parametrize(
    ("container", "entry_points", "why"),
    [
        ({"Args": [WEB]}, "web", ""),
        ({"Args": [WEB, "--entrypoints.admin.http.middlewares=a"]}, "web", ""),
        ({"Args": [WEB, "--entrypoints.admin.http.middlewares=a"]}, "", "entry point admin"),
        ({"Args": ["--entryPoints.web.http.middlewares", "a, b"]}, "web", '"a, b"'),
        ({"Args": [f"--entrypoints.web.http.middlewares[{n}]=m{n}" for n in (0, 1)]}, "web", '"m0,m1"'),
        ({"Env": ["TRAEFIK_ENTRYPOINTS_WEB_HTTP_TLS_OPTIONS=mtls@file"]}, "web", "mtls@file"),
        ({}, "web", "Docker does not show them"),
        ({"Args": [WEB], "Mounts": [{"Target": "/etc/traefik/traefik.yml"}]}, "web", "Docker does not show them"),
        ({"Args": [WEB], "Configs": [{"File": {"Name": "traefik.toml"}}]}, "web", "Docker does not show them"),
        ({"Args": [WEB], "Mounts": [{"Target": "/etc/traefik/dynamic/traefik.yml"}]}, "web", ""),
        ({"Args": ["--providers.swarm"]}, "", ""),
        ({"Args": ["--providers.swarm"], "Mounts": [{"Target": "/etc/traefik/"}]}, "", "Docker does not show them"),
        ({"Args": ["--providers.swarm"], "Mounts": [{"Target": "/etc/traefik/dynamic"}]}, "", ""),
        ({"Args": ["--log.level=DEBUG"]}, "", "Docker does not show them"),
        ({"Args": [WEB], "Env": ["TRAEFIK_ENTRYPOINTS_WEB_HTTP_MIDDLEWARES=a"]}, "web", ""),
        ({"Args": ["--entrypoints.web.asDefault", "--entrypoints.admin.http.middlewares=a"]}, "", '"asdefault"'),
        ({"Image": "traefik/whoami"}, "web", ""),
    ],
)
def test_labels_become_routes_only_with_the_rules_of_their_entry_points(container, entry_points, why) -> None:
    def service(name: str, container: dict[str, Any], **more: Any) -> dict[str, Any]:
        return {"Spec": {"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": name} | container}, **more}}

    labels = {"traefik.http.routers.r.rule": "Host(`a.b`)", "traefik.http.routers.r.entrypoints": entry_points}
    source = DockerSwarm(services=[service("app", {}, Labels=labels), service("db", {}), service("traefik", container)])
    made = plan(source, ThisSwarm(), {}, {("service", "traefik")})
    assert [step.name for step in made.blocked] == ["app"] * bool(why)
    assert why in made.steps[0].why
    assert not plan(source, ThisSwarm(entry_points={"web", "admin"}), {}, {("service", "traefik")}).blocked


@pytest.mark.parametrize(
    ("exposes", "enable", "hosts"),
    [("false", "", None), ("false", "true", ["a.b"]), ("false", "false", []), ("true", "", ["a.b"])],
)
def test_a_service_that_traefik_does_not_expose_gets_no_route(exposes, enable, hosts) -> None:
    labels = {"traefik.http.routers.r.rule": "Host(`a.b`)"} | ({"traefik.enable": enable} if enable else {})
    traefik = {"Image": "traefik:3", "Args": [WEB, f"--providers.swarm.exposedByDefault={exposes}"]}
    services = [
        {"Spec": {"Name": "app", "Labels": labels, "TaskTemplate": {"ContainerSpec": {"Image": "app"}}}},
        {"Spec": {"Name": "traefik", "TaskTemplate": {"ContainerSpec": traefik}}},
    ]
    step = plan(DockerSwarm(services=services), ThisSwarm(), {}, {("service", "traefik")}).steps[0]
    assert (step.spec and [route.host for route in step.spec.routes]) == hosts


@pytest.mark.parametrize(
    ("providers", "of_container", "is_refused"),
    [("swarm", False, False), ("swarm", True, True), ("docker.swarmMode", False, True)],
)
def test_each_provider_hides_only_the_labels_that_it_reads(providers, of_container, is_refused) -> None:
    labels = {"Labels": {"traefik.http.routers.r.rule": "Host(`a.b`)"}}
    app = {"Name": "app", "TaskTemplate": {"ContainerSpec": {"Image": "app"} | (labels if of_container else {})}}
    flags = [WEB, f"--providers.{providers}", "--providers.docker.exposedByDefault=false"]
    traefik = {"Name": "traefik", "TaskTemplate": {"ContainerSpec": {"Image": "traefik", "Args": flags}}}
    source = DockerSwarm(services=[{"Spec": app | ({} if of_container else labels)}, {"Spec": traefik}])
    assert bool(plan(source, ThisSwarm(), {}, {("service", "traefik")}).blocked) == is_refused


def test_notes_mention_volumes_constraints_and_node_labels() -> None:
    made = planned({"password": b"hidden"})
    assert any("volume data is still in Docker" in note for note in made.steps[-1].notes)
    assert any("node.hostname==old" in note for note in made.steps[-1].notes)
    assert made.notes == ["flota node update --label-add zone=east old"]


def test_a_secret_without_data_blocks_the_services_that_use_it() -> None:
    made = planned()
    assert [(step.kind, step.name) for step in made.blocked] == [("secret", "password"), ("service", "db")]
    assert "--secret password=FILE" in made.blocked[0].why
    assert "secret password" in made.blocked[1].why


def test_existing_objects_are_left_unchanged() -> None:
    made = planned(network={"back"}, config={"page"}, secret={"password"}, service={"db"})
    assert [step.exists for step in made.steps] == [True] * 4
    assert made.blocked == []


def test_unsupported_fields_block_a_service_by_name() -> None:
    service = {"Spec": {"Name": "odd", "TaskTemplate": {"ContainerSpec": {"Isolation": "hyperv"}}}}
    made = plan(DockerSwarm(services=[service]), ThisSwarm(), {})
    assert "Isolation" in made.blocked[0].why


def test_a_macvlan_network_takes_its_settings_from_the_local_config_only_network() -> None:
    ipam = {"Driver": "default", "Options": {}, "Config": [{"Subnet": "192.168.1.0/24", "IPRange": "192.168.1.64/28"}]}
    empty = {"Driver": "default", "Options": None, "Config": None}
    lan = NETWORK | {
        "Name": "lan", "Driver": "macvlan", "ConfigFrom": {"Network": "lan-here"}, "Options": None, "IPAM": empty,
    }  # fmt: skip
    here = {
        "Name": "lan-here", "Scope": "local", "Driver": "null", "ConfigOnly": True, "Options": {"parent": "eth0.20"},
        "IPAM": ipam,
    }  # fmt: skip
    [step] = plan(DockerSwarm([lan, here]), ThisSwarm(), {}).steps
    assert isinstance(step.spec, NetworkSpec)
    assert (step.spec.driver.name, dict(step.spec.driver.options)) == ("macvlan", {"parent": "eth0.20"})
    assert [(one.subnet, one.range) for one in step.spec.ipam] == [("192.168.1.0/24", "192.168.1.64/28")]
    assert "addresses are given twice" in step.notes[0]


def test_mirrors_and_insecure_registries_become_swarm_settings() -> None:
    config = {
        "Mirrors": ["https://mirror.test/", "http://known.test:5000/", "https://me:secret@old.test/"],
        "InsecureRegistryCIDRs": ["::1/128", "127.0.0.0/8", "10.0.0.0/8"],
        "IndexConfigs": {"docker.io": {"Secure": True}, "plain.test:5000": {"Secure": False}},
    }
    made = plan(
        DockerSwarm(info={"RegistryConfig": config}), ThisSwarm({"registry mirror": {"http://known.test:5000"}}), {}
    )
    assert [(step.name, step.spec, step.exists) for step in made.steps] == [
        ("https://mirror.test", ClusterSpec(registry_mirrors=["https://mirror.test"]), False),
        ("http://known.test:5000", None, True),
        ("old.test", None, False),
        ("plain.test:5000", ClusterSpec(insecure_registries=["plain.test:5000"]), False),
        ("10.0.0.0/8", ClusterSpec(insecure_registries=["10.0.0.0/8"]), False),
    ]
    assert (made.blocked, "secret" in repr(made)) == ([], False)
