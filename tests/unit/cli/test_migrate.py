"""`flota migrate` between a stand-in for Docker's API and a real leader."""

import copy
import json
import os
import re
import shlex
import sys

import pytest

from flota.specs.routing.catalog import Catalog
from flota.specs.routing.resolving import resolve
from tests.unit.worker.images.odd_registry import odd_registry

# Stands in for `ssh HOST docker system dial-stdio`.
SSH = """#!{python}
import os, socket, sys, threading
if sys.argv[-2:] != ["old", "docker system dial-stdio"]:
    sys.exit("ssh: Could not resolve hostname")
docker = socket.create_connection(("127.0.0.1", {port}))
def send():
    while data := os.read(0, 65536):
        docker.sendall(data)
threading.Thread(target=send, daemon=True).start()
while data := docker.recv(65536):
    os.write(1, data)
"""


def service(name, networks=(), resources=None, **container):
    task = {"ContainerSpec": {"Image": "busybox", **container}, "Networks": [{"Target": id} for id in networks]}
    return {"ID": name, "Spec": {"Name": name, "TaskTemplate": task | {"Resources": resources}}}


@pytest.fixture
def docker():
    """Docker's answers by path. `address` is where they are served, and a proxy refuses the `denied` paths."""
    answers = {"info": {}}

    def answer(request):
        path = re.sub(r"^/v[\d.]+/", "", request.path)
        if path.startswith(answers.get("denied", ())):
            return request.reply(403, b"<html>Request forbidden by administrative rules.</html>")
        if path.startswith("networks/") and path not in answers:
            return request.reply(404, b"{}")
        return request.reply(200, json.dumps(answers.get(path, [])).encode())

    with odd_registry() as server:
        server.before = answer
        answers["address"] = server.address
        yield answers


@pytest.fixture
def migrate(swarm, flota, docker):
    return lambda *more: flota("migrate", "--from", f"tcp://{docker['address']}", *more)


def stored(swarm):
    return {service.spec.annotations.name: service.spec for service in swarm.cluster.store.services}


def test_what_the_leader_refuses_is_in_the_plan_and_can_be_left_out(swarm, docker, migrate):
    plugin = {"Type": "volume", "Source": "a", "Target": "/a", "VolumeOptions": {"DriverConfig": {"Name": "gluster"}}}
    docker["services"] = [service("web"), service("files", Mounts=[plugin]), service("lost", ["unknown"])]
    docker["secrets"] = [{"Spec": {"Name": "files"}}]
    done = migrate("--apply")
    marks = [line.partition(":")[0] for line in done.lines if not line.startswith(" ")]
    assert marks == ["- secret files", "+ service web", "! service files", "! service lost"]
    assert (done.status, "gluster" in done.out, stored(swarm)) == (1, True, {})
    assert "secret/files or service/files is needed" in migrate("--skip", "files").err
    assert "did you mean" in migrate("--skip", "lsot").err
    assert migrate("--apply", "--skip", "service/files", "--skip", "lost").status == 0
    assert list(stored(swarm)) == ["web"]


@pytest.mark.parametrize("others", [[], ["api"]])
def test_a_port_that_a_firewall_would_close_is_refused_before_anything_is_created(swarm, docker, migrate, others):
    docker["services"] = [*map(service, others), service("web")]
    docker["services"][-1]["Spec"]["EndpointSpec"] = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
    node = copy.deepcopy(swarm.cluster.node("m1"))
    node.description.closed_ports.add(firewall="ufw", first=23, last=8080)
    swarm.run(swarm.cluster.put(node))
    done = migrate("--apply")
    assert (done.status, stored(swarm)) == (1, {})
    assert re.search(r"! service web\n.*ufw allow 8080/tcp", done.out)

    node = copy.deepcopy(swarm.cluster.node("m1"))
    node.description.closed_ports[0].last = 8079
    swarm.run(swarm.cluster.put(node))
    assert migrate("--apply").status == 0


def test_a_route_keeps_the_middleware_of_traefiks_entry_point(swarm, docker, migrate, flota, tmp_path):
    flags = ["--entrypoints.public.address=:8080", "--entrypoints.public.http.middlewares=office@swarm"]
    docker["services"] = app, traefik = service("app"), service("traefik", Image="traefik:3", Args=flags)
    traefik["Spec"]["EndpointSpec"] = {"Ports": [{"TargetPort": 8080, "PublishedPort": 80}]}
    app["Spec"]["Labels"] = {
        "traefik.http.routers.app.rule": "Host(`a.b`)",
        "traefik.http.middlewares.office.ipallowlist.sourcerange": "10.0.5.0/24",
    }
    assert "! service" not in migrate().out
    done = migrate("--apply", "--skip", "traefik")
    assert (done.status, stored(swarm)) == (1, {})

    _, content, _, _, *words, _ = shlex.split(re.search(r"first run: (.+)", done.out)[1])
    (tmp_path / "piped").write_text(content)
    assert flota(*words, str(tmp_path / "piped")).status == 0
    assert migrate("--apply", "--skip", "traefik").status == 0
    store = swarm.cluster.store
    [route] = resolve(store.services.by_name("app"), Catalog.of([store.cluster], store.services, store.configs))
    assert (route.resolution.closed, "10.0.5.0/24" in str(route.resolution.steps)) == ("", True)


def test_an_empty_secret_is_refused_before_anything_is_created(swarm, docker, migrate, tmp_path):
    docker["configs"] = [{"Spec": {"Name": "page", "Data": "eA=="}}]
    docker["secrets"] = [{"Spec": {"Name": "key"}}]
    (tmp_path / "key").touch()
    assert migrate("--apply", "--secret", f"key={tmp_path}/key").status != 0
    assert not list(swarm.cluster.store.configs)


def test_dockers_api_is_read_as_docker_means_it(swarm, docker, migrate):
    docker["networks"] = [{"Id": "n1", "Name": "back", "Scope": "swarm", "Driver": "overlay", "EnableIPv4": False}]
    docker["networks/n2"] = {"Id": "local", "Name": "host"}
    docker["networks/n3"] = {"Id": "n3", "Name": "bridge"}
    swap = {"Limits": {"MemoryBytes": 64 << 20}, "SwapBytes": 16 << 20}
    docker["services"] = [service("web", ["n1"], swap), service("exporter", ["n2"]), service("plain", ["n3"])]
    done = migrate("--apply")
    assert done.status == 0, done.out
    assert stored(swarm)["exporter"].task.networks[0].target == "host"
    assert stored(swarm)["web"].task.resources.memory_swap_bytes == 80 << 20


def test_a_second_run_names_changes_and_the_remaining_steps(swarm, docker, migrate):
    docker["services"] = [service("web"), service("db", Mounts=[{"Type": "volume", "Source": "data", "Target": "/a"}])]
    docker["volumes"] = {"Volumes": [{"Name": "data"}]}
    assert "only after --apply" in migrate().out
    first = migrate("--apply")
    assert "only after --apply" not in first.out
    assert (stored(swarm)["web"].stopped, stored(swarm)["db"].stopped) == (False, True)
    assert migrate().lines == ["= service web: is here already", "= service db: is here already", *first.lines[-5:]]
    docker["services"][0] = service("web", Env=["A=1"], Image="nginx")
    docker["services"][1]["Spec"]["Mode"] = {"Replicated": {"Replicas": 0}}
    assert migrate().lines[:2] == [
        "~ service web: is here already and stays, but Docker's differs in image, env",
        "= service db: is here already",
    ]


@pytest.mark.parametrize("is_empty", [True, False])
def test_a_service_does_not_start_on_an_empty_volume_of_that_name(swarm, docker, migrate, is_empty):
    docker["services"] = [service("db", Mounts=[{"Type": "volume", "Source": "data", "Target": "/a"}])]
    docker["services"][0]["Spec"]["Mode"] = {"Global": {}}
    docker["services"][0]["Spec"]["TaskTemplate"]["Placement"] = {"Constraints": ["node.id==moved"]}
    docker["volumes"] = {"Volumes": [{"Name": "data"}]}
    node = copy.deepcopy(swarm.cluster.node("m1"))
    node.description.volumes.add(name="data", is_empty=is_empty)
    swarm.run(swarm.cluster.put(node))
    done = migrate("--apply")
    assert (stored(swarm)["db"].stopped, "flota volume import data " in done.out) == (is_empty, is_empty)


@pytest.mark.parametrize("state", ["empty", "seeded", "written since the report", "unknown"])
def test_only_an_images_files_in_a_volume_are_replaced(working, docker, migrate, monkeypatch, state):
    docker["services"] = [service("db", Mounts=[{"Type": "volume", "Source": "data", "Target": "/a"}])]
    docker["services"][0]["Spec"]["Mode"] = {"Replicated": {"Replicas": 0}}
    docker["volumes"] = {"Volumes": [{"Name": "data"}]}
    node = copy.deepcopy(working.cluster.node("m1"))
    node.description.volumes.add(name="data", is_empty=True)
    working.run(working.cluster.put(node))
    working.node_volumes.import_state.has_data = state != "empty"
    working.node_volumes.import_state.has_only_seed = state == "seeded"
    if state == "unknown":
        monkeypatch.setattr("flota.cli.commands.migrate._VOLUMES_TIMEOUT", 0)
    assert f"flota volume import {'--replace ' * (state == 'seeded')}data " in migrate().out


def test_the_warning_of_a_shared_port_says_when_it_changes_hands(swarm, docker, migrate):
    docker["services"] = [service("web"), service("db", Mounts=[{"Type": "volume", "Source": "data", "Target": "/a"}])]
    docker["volumes"] = {"Volumes": [{"Name": "data"}]}
    node = copy.deepcopy(swarm.cluster.node("m1"))
    for given, port in zip(docker["services"], (80, 5432), strict=True):
        given["Spec"]["EndpointSpec"] = {"Ports": [{"TargetPort": port, "PublishedPort": port}]}
        node.description.listeners.add(port=port, program="dockerd")
    swarm.run(swarm.cluster.put(node))
    warnings = migrate("--apply").err
    assert "published port 80/tcp hides dockerd" in warnings
    assert re.findall(r"once the service is started, published port (\d+)", warnings) == ["5432"]
    assert [swarm.cluster.service(name).defers_ports for name in ("web", "db")] == [False, True]


def test_the_plan_names_local_images_and_quotes_labels(docker, migrate):
    docker["services"] = [service("web"), service("app", Image="shop/app")]
    docker["images/json"] = [{"RepoTags": ["shop/app:latest"]}, {"RepoTags": ["busybox:latest"], "RepoDigests": ["x"]}]
    docker["nodes"] = [{"Spec": {"Labels": {"rack": "a b;c"}}, "Description": {"Hostname": "old"}}]
    done = migrate()
    assert re.findall("docker save.*", done.out) == ["docker save shop/app | flota image load"]
    assert done.lines[-1] == "    flota node update --label-add 'rack=a b;c' old"


def test_docker_is_read_through_ssh(swarm, flota, docker, tmp_path, monkeypatch):
    docker["services"] = [service("web")]
    (tmp_path / "ssh").write_text(SSH.format(python=sys.executable, port=docker["address"].rpartition(":")[2]))
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert flota("migrate", "--from", "ssh://admin@old:2222").lines == ["+ service web"]
    assert "does not answer: ssh: Could not resolve hostname" in flota("migrate", "--from", "ssh://typo").err


@pytest.mark.parametrize(
    ("denied", "stopped"),
    [((), []), (("images",), []), (("volumes",), ["db"]), (("containers",), ["files"]), (("tasks",), ["once"])],
)
def test_behind_a_proxy_only_what_depends_on_a_denied_list_is_stopped(swarm, docker, migrate, denied, stopped):
    once = service("once")
    once["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": "none"}
    files = service("files", Mounts=[{"Type": "bind", "Source": "/srv/files", "Target": "/files"}])
    files["Spec"]["Mode"] = {"Replicated": {"Replicas": 0}}
    db = service("db", Mounts=[{"Type": "volume", "Source": "data", "Target": "/data"}])
    docker.update(services=[service("web"), once, files, db], denied=denied)
    done = migrate("--apply")
    assert (done.status, len(stored(swarm))) == (0, 4)
    assert [name for name, spec in stored(swarm).items() if spec.stopped] == stopped
    assert tuple(re.findall(r"without Docker's (\w+): .* 403", done.err)) == denied


def test_a_proxy_may_deny_the_ping_and_every_request_that_only_refines_the_plan(swarm, docker, migrate):
    docker.update(services=[service("web")], denied=("/_ping", "networks/", "tasks", "volumes", "containers", "images"))
    assert (migrate("--apply").status, list(stored(swarm))) == (0, ["web"])


@pytest.mark.parametrize("denied", ["services", "networks", "secrets", "configs"])
def test_nothing_is_created_without_a_list_of_what_is_copied(swarm, docker, migrate, denied):
    docker.update(services=[service("web")], denied=(denied,))
    done = migrate("--apply")
    assert (done.status, f"refuses to list its {denied}: 403" in done.err, stored(swarm)) == (1, True, {})
