"""A call's effect is visible when it returns. Links, IPv6 and mounted sockets work as Docker's tools expect."""

import http.client
import socket
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import docker
import pytest
from docker.errors import APIError, NotFound
from docker.types import IPAMConfig, IPAMPool, RestartPolicy, ServiceMode

from flota.lab import Lab
from flota.manager.ca.certificates import create_root
from flota.specs.access.ownership import SHARED, STACK
from flota.specs.networks.network_options import DEFAULT_NETWORK
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("gateway")]
SLEEP = ["sleep", "1000"]


def post_update(api: Any, url: str, spec: Any, query: str = "", **options: Any) -> Any:
    """Update the service at `url`. As in Docker, a change of its status between the two calls causes a conflict."""

    def attempt() -> list[Any]:
        version = api.get(url).json()["Version"]["Index"]
        answer = api.post(f"{url}/update?version={version}{query}", json=spec, **options)
        return [] if "update out of sequence" in answer.text else [answer]

    [answer] = wait_until(attempt, "the update has the current version")
    answer.raise_for_status()
    return answer.json()


@pytest.fixture
def run(client: Any) -> Iterator[Callable[..., Any]]:
    """A function that starts containers. All containers and new networks are removed after the test."""
    before = {network.id for network in client.networks.list()}
    yield lambda command=SLEEP, **options: client.containers.run("busybox", command, detach=True, init=True, **options)
    for each in client.api.containers(all=True):
        with suppress(NotFound):
            client.api.remove_container(each["Id"], force=True, v=True)
    for network in client.networks.list():
        if network.id not in before:
            network.remove()


def _said(container: Any, script: str) -> str:
    return container.exec_run(["sh", "-c", script]).output.decode().strip()


def test_each_call_can_rely_on_the_one_before(client: Any, swarm: Lab, run: Callable[..., Any]) -> None:
    address = swarm.nodes["m1"].address

    def life(number: int) -> None:
        name, port = f"life{number}", 8700 + number
        network = client.networks.create(name)
        options = {"name": name, "network": name, "ports": {80: port}, "volumes": [f"{name}:/data"]}
        for ending in ("kill", "stop"):
            one = run(["httpd", "-f", "-p", "80"], **options)
            one.restart(timeout=0)
            getattr(one, ending)()
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((address, port), timeout=30)
            one.remove()
        client.api.remove_volume(name)
        network.remove()
        short = run(["true"], name=name)
        short.wait()
        short.remove()
        broken = client.containers.create("busybox", ["absent"], name=name, restart_policy={"Name": "always"})
        with pytest.raises(APIError, match="not found"):
            broken.start()
        broken.remove()
        passing = run(name=name, auto_remove=True)
        passing.restart(timeout=0)
        passing.kill()
        with pytest.raises(NotFound):
            passing.reload()

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(life, range(3)))


def test_a_removed_container_of_a_task_is_gone(client: Any) -> None:
    client.services.create("busybox", SLEEP, name="gone", init=True)
    [one] = wait_until(client.containers.list, "its container")
    one.remove(force=True)
    assert one.id not in [each["Id"] for each in client.api.containers(all=True)]


def test_links_follow_the_other_container(client: Any, run: Callable[..., Any]) -> None:
    db = run(name="db", environment={"FORMAT": "{{.Name}}"}, ports={5432: None})
    app = run(name="app", links={"db": "store"})
    assert client.api.inspect_container("app")["HostConfig"]["Links"] == ["/db:/app/store"]
    assert _said(app, "echo $STORE_ENV_FORMAT $STORE_PORT_5432_TCP_PORT") == "{{.Name}} 5432"
    db.kill()
    # This container takes db's former address.
    run()
    db.start()
    db.reload()
    assert _said(app, "grep store /etc/hosts | cut -f1") == db.attrs["NetworkSettings"]["IPAddress"]
    client.api.remove_container("app/store", link=True)
    assert _said(app, "grep -c store /etc/hosts") == "0"


def test_a_bridge_has_ipv6_and_links_are_names_for_one_container(client: Any, run: Callable[..., Any]) -> None:
    both = client.networks.create("both", enable_ipv6=True, ipam=IPAMConfig(pool_configs=[IPAMPool("fd00:5::/64")]))
    app, other = run(), run(network="both")
    both.connect(app, links=[("db", "store")])
    run(name="db", network="both")
    assert "from fd00:5::" in _said(app, "ping -6 -c 1 -W 30 store")
    assert "bad address" in _said(other, "ping -c 1 store")


def test_container_only_options_take_effect(run: Callable[..., Any]) -> None:
    first = run(["sleep", "1234"])
    second = run(pid_mode=f"container:{first.id}", device_cgroup_rules=["c 240:* rm"], ipc_mode="none")
    assert [_said(one, "grep -c /dev/shm /proc/mounts") for one in (first, second)] == ["1", "0"]
    assert "sleep 1234" in _said(second, "ps")
    # No driver has this number, so opening it fails either way, but for different reasons.
    opened = "mknod /dev/local c 240 0 && cat /dev/local"
    assert "not permitted" in _said(first, opened)
    assert "No such device" in _said(second, opened)
    second.kill()
    assert "sleep 1234" in _said(first, "ps")


@pytest.mark.parametrize("agent", ["Docker-Client/27.0.0 (linux)", "docker-sdk-python/7.1.0"])
def test_a_service_created_without_networks_shows_none(client: Any, agent: str) -> None:
    api, headers = client.api, {"User-Agent": agent}
    url = f"{api.base_url}/services/bare"
    api.create_service(
        {"ContainerSpec": {"Image": "busybox:latest"}}, name="bare", mode={"Replicated": {"Replicas": 0}}
    )
    added = api.create_network("added", driver="overlay")["Id"]
    default = api.inspect_network(DEFAULT_NETWORK)["Id"]

    def networks(query: str = "") -> list[str]:
        spec = api.get(url + query, headers=headers).json()["Spec"]
        return [one["Target"] for one in spec["TaskTemplate"].get("Networks", [])]

    def update(*targets: str) -> Any:
        shown = api.get(url, headers=headers).json()
        shown["Spec"]["TaskTemplate"]["Networks"] = [{"Target": one} for one in targets]
        return post_update(api, url, shown["Spec"], headers=headers)["Warnings"]

    assert networks() == networks("?insertDefaults=true") == []
    assert not update()
    assert networks() == []
    # `docker service update --network-add` appends to the list that it read; other clients send the list they want.
    is_command = agent.startswith("Docker-Client/")
    assert bool(update(added)) == is_command
    assert networks() == ([default, added] if is_command else [added])
    assert not update(added)
    assert networks() == [added]
    api.remove_service("bare")
    api.remove_network(added)


def test_dockers_stack_deploy_ends_only_a_sharing_that_its_file_had(client: Any) -> None:
    api, headers = client.api, {"User-Agent": "Docker-Client/27.0.0 (linux)"}
    url = f"{api.base_url}/services/bank_web"
    labels = {STACK: "bank", "com.docker.stack.image": "busybox:latest"}
    task = {"ContainerSpec": {"Image": "busybox:latest"}}
    spec = {"Name": "bank_web", "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 0}}}
    api.post(f"{api.base_url}/services/create", json=spec | {"Labels": labels | {SHARED: "wiki"}}, headers=headers)

    def write(stacks: str, *, by_hand: bool = False) -> str | None:
        # `docker service update` writes back the spec that it has read.
        asked = api.get(url).json()["Spec"] if by_hand else dict(spec)
        asked["Labels"] = labels | ({SHARED: stacks} if stacks else {})
        post_update(api, url, asked, "", headers=headers)
        return api.get(url).json()["Spec"]["Labels"].get(SHARED)

    assert write("wiki,shop", by_hand=True) == "wiki,shop"
    assert write("wiki") == "wiki,shop"
    assert write("") == "shop"
    assert write("", by_hand=True) is None
    api.remove_service("bank_web")


def test_a_service_is_shown_as_given_and_every_update_leaves_a_previous_spec(client: Any) -> None:
    api = client.api
    mount = {"Type": "bind", "Source": "/tmp", "Target": "/t", "BindOptions": {"Propagation": "rprivate"}}
    container = {"Image": "busybox:latest", "Mounts": [mount], "Privileges": {"SELinuxContext": {"Disable": True}}}
    api.create_service({"ContainerSpec": container}, name="given", mode={"Replicated": {"Replicas": 0}})
    spec = api.inspect_service("given")["Spec"]
    assert spec["TaskTemplate"]["ContainerSpec"] == container
    assert not {"UpdateConfig", "RollbackConfig", "RestartPolicy", "Networks"} & {*spec, *spec["TaskTemplate"]}
    assert "RollbackConfig" in api.inspect_service("given", insert_defaults=True)["Spec"]

    def update(query: str = "", **more: Any) -> Any:
        post_update(api, f"{api.base_url}/services/given", spec | more, query)
        return api.inspect_service("given")

    assert update(Labels={"v": "2"})["PreviousSpec"] == spec
    repeated = update(Labels={"v": "2"})
    assert repeated["PreviousSpec"] == repeated["Spec"]
    assert update("&rollback=previous")["Spec"] == spec

    confined = {"Image": "busybox:latest", "Privileges": {"NoNewPrivileges": True}}
    update(TaskTemplate={"ContainerSpec": confined})
    post_update(api, f"{api.base_url}/v1.41/services/given", spec)
    assert api.inspect_service("given")["Spec"]["TaskTemplate"]["ContainerSpec"]["Privileges"]["NoNewPrivileges"]


def _ping(path: str) -> bool:
    connection = http.client.HTTPConnection("docker")
    connection.sock = socket.socket(socket.AF_UNIX)
    try:
        connection.sock.connect(path)
        connection.request("GET", "/_ping")
        return connection.getresponse().read() == b"OK"
    except OSError:
        return False
    finally:
        connection.close()


def test_a_swarm_keeps_its_given_root_and_settings_and_mounted_sockets_outlive_the_daemon(
    make_lab: Callable[..., Lab],
) -> None:
    lab = make_lab(1, 0, swarm=False)
    node = lab.nodes["m1"]
    client = docker.DockerClient(base_url=node.environment()["DOCKER_HOST"], timeout=60)
    api = client.api
    root, key = (pem.decode() for pem in create_root("ours"))
    own = api.create_swarm_spec(signing_ca_cert=root, signing_ca_key=key, election_tick=20)
    api.init_swarm(node.address, swarm_spec=own)
    api.update_swarm(api.inspect_swarm()["Version"]["Index"], own)
    shown = api.inspect_swarm()
    assert (shown["TLSInfo"]["TrustRoot"], shown["RootRotationInProgress"]) == (root, False)

    watcher = client.containers.run("busybox", SLEEP, detach=True, volumes=["/run/flota/docker.sock:/d.sock:ro"])
    watcher.reload()
    seen = f"/proc/{node.pid}/root/proc/{watcher.attrs['State']['Pid']}/root/d.sock"
    assert _ping(seen)
    never = RestartPolicy("none")
    client.services.create("busybox", SLEEP, name="once", mode=ServiceMode("replicated", 2), restart_policy=never)
    wait_until(lambda: len(client.containers.list(filters={"name": "once"})) == 2, "its containers")
    removed, kept = client.containers.list(filters={"name": "once"})
    kept.kill()
    removed.remove(force=True)
    lab.upgrade("m1", Path(sys.prefix))
    assert [one.id for one in client.containers.list(all=True, filters={"name": "once"})] == [kept.id]
    wait_until(lambda: _ping(seen), "an answer at the mounted socket")
    assert "Read-only" in _said(watcher, "chmod 666 /d.sock")

    locked = api.create_swarm_spec(autolock_managers=True)
    api.init_swarm(node.address, force_new_cluster=True, swarm_spec=locked)
    assert api.get_unlock_key()["UnlockKey"].startswith("SWMKEY")
    assert api.inspect_swarm()["Spec"]["Raft"]["ElectionTick"] == 20
    client.close()
