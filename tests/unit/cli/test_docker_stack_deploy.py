"""The rules of flota's stacks also hold for `docker stack deploy` and `docker stack rm`."""

import json

import pytest
from aiohttp.test_utils import TestClient, TestServer

from flota.docker_api.backend import Backend
from flota.docker_api.endpoints import networks, secrets, services
from flota.docker_api.server import application
from flota.specs.access.ownership import SHARED, STACK
from flota.v1.objects_pb2 import Config, Secret
from tests.unit.cli.stacks import deploy, write

pytestmark = pytest.mark.slow


class Docker:
    """Sends the requests of Docker's client."""

    def __init__(self, daemon) -> None:
        self._daemon = daemon

    @property
    def state(self) -> tuple[int, str]:
        spec = self._daemon.cluster.service("shop_web").spec
        return spec.replicated.replicas, spec.annotations.labels.get(SHARED, "")

    def deploy(self, replicas: int | None = None, shared: str = "", *, runtime: str = "") -> list[str]:
        labels = {STACK: "shop", "com.docker.stack.image": "app"} | ({SHARED: shared} if shared else {})
        body = {
            "Name": "shop_web",
            "Labels": labels,
            "TaskTemplate": {"ContainerSpec": {"Image": "app"}} | ({"Runtime": runtime} if runtime else {}),
            "Mode": {"Replicated": {} if replicas is None else {"Replicas": replicas}},
        }
        while True:
            stored = self._daemon.cluster.store.services.by_name("shop_web")
            path = f"shop_web/update?version={stored.meta.version.index}" if stored else "create"
            answer = self.send("POST", f"/services/{path}", body)
            if "out of sequence" not in answer.get("message", ""):
                return [answer["message"]] if "message" in answer else answer["Warnings"] or []

    def send(self, method: str, path: str, body: dict | None = None):
        return self._daemon.run(self._send(method, path, body))

    async def _send(self, method: str, path: str, body: dict | None):
        backend = Backend(self._daemon.host)
        server = TestServer(application(backend, [*services.ROUTES, *secrets.ROUTES, *networks.ROUTES], lambda _: None))
        try:
            async with TestClient(server, headers={"User-Agent": "Docker-Client/28.2.2 (linux)"}) as client:
                return await (await client.request(method, path, json=body)).json()
        finally:
            await backend.close()


@pytest.fixture
def docker(swarm) -> Docker:
    return Docker(swarm)


@pytest.fixture
def by_hand(flota):
    def by_hand(replicas: int, shared: str) -> None:
        flags = "--replicas", str(replicas), "--label-add", f"{SHARED}={shared}"
        assert flota("service", "update", "-d", *flags, "shop_web").status == 0

    return by_hand


@pytest.fixture
def deploy_with_flota(flota, tmp_path):
    def deploy_with_flota(settings: str = "") -> None:
        text = f"services: {{web: {{image: app, deploy: {{{settings}}}}}}}"
        assert deploy(flota, write(tmp_path, text), "--detach").status == 0

    return deploy_with_flota


def test_what_no_file_has_named_stays(docker, by_hand):
    docker.deploy()
    by_hand(3, "blog")
    assert "service shop_web: it keeps what no file has named: 3 replicas, sharing with blog" in docker.deploy()
    assert docker.state == (3, "blog")


def test_deleting_a_key_ends_it(docker, by_hand):
    docker.deploy(1, "blog")
    by_hand(3, "blog,wiki")
    docker.deploy()
    assert docker.state == (1, "wiki")


def test_an_update_is_no_deploy(docker, by_hand):
    docker.deploy()
    by_hand(3, "blog")
    docker.deploy(runtime="container")
    assert docker.state == (1, "")


def test_the_last_deploy_counts_whichever_client_made_it(docker, by_hand, deploy_with_flota):
    deploy_with_flota(f"replicas: 2, labels: {{{SHARED}: blog}}")
    by_hand(3, "blog,wiki")
    docker.deploy()
    assert docker.state == (1, "wiki")
    by_hand(3, "blog")
    docker.deploy()
    assert docker.state == (3, "blog")

    docker.deploy(2)
    deploy_with_flota()
    assert docker.state == (1, "blog")
    by_hand(4, "blog")
    deploy_with_flota()
    assert docker.state == (4, "blog")


@pytest.mark.parametrize("project", ["shop", "blog"])
def test_a_stack_that_docker_runs_again_is_refused_at_its_first_object(docker, swarm, project):
    async def runs_project(node_id: str, name: str) -> bool:
        return name == project

    swarm.operations.docker_runs_project = runs_project
    body = {"Name": "shop_key", "Labels": {STACK: "shop"}, "Data": "eA=="}
    answers = [docker.send("POST", f"/{kind}/create", body) for kind in ("secrets", "configs")]
    for answer in (*answers, docker.deploy()):
        assert ("stack shop was handed back" in str(answer)) == (project == "shop")
    store = swarm.cluster.store
    assert bool(store.services.by("stack", "shop") or store.secrets.by("stack", "shop")) == (project != "shop")


EXTERNAL = """
services: {web: {image: app, secrets: [key, own], configs: [site], deploy: {replicas: 0}}}
secrets: {key: {external: true, name: shop_key}, own: {file: own.txt}}
configs: {site: {external: true, name: shop_site}}
"""


def test_a_stacks_removal_keeps_external_objects_that_were_made_by_hand(docker, swarm, flota, tmp_path):
    for kind, name in ((Secret, "shop_key"), (Secret, "shop_unused"), (Config, "shop_site")):
        spec = {"annotations": {"name": name, "labels": {STACK: "shop"}}, "data": b"x"}
        swarm.run(swarm.cluster.put(kind(id=name.replace("_", ""), spec=spec, supplier="ann")))
    (tmp_path / "own.txt").write_text("x")
    assert deploy(flota, write(tmp_path, EXTERNAL)).status == 0

    by_label = json.dumps({"label": [f"{STACK}=shop"]})
    listed = [
        one["Spec"]["Name"]
        for kind in ("secrets", "configs")
        for one in docker.send("GET", f"/{kind}?filters={by_label}")
    ]
    assert sorted(listed) == ["shop.revision.1", "shop_own", "shop_unused"]
    store = swarm.cluster.store
    for _ in range(2):
        done = flota("stack", "rm", "shop")
        assert ("secret shop_key is kept" in done.err, "config shop_site is kept" in done.err) == (True, True)
        assert [one.spec.annotations.name for one in (*store.secrets, *store.configs)] == ["shop_key", "shop_site"]


def test_a_deploy_is_refused_a_missing_external_volume(docker: Docker) -> None:
    def create(name: str, options: dict, **task: str) -> str:
        mounts = [{"Type": "volume", "Source": f"{name}-data", "Target": "/data", "VolumeOptions": options}]
        template = {"ContainerSpec": {"Image": "app", "Mounts": mounts}, **task}
        body = {"Name": name, "Labels": {STACK: "shop", "com.docker.stack.image": "app"}, "TaskTemplate": template}
        return docker.send("POST", "/services/create", body).get("message", "")

    assert "the external volume typo-data exists on no node" in create("typo", {})
    assert not create("own", {"Labels": {STACK: "shop"}})
    assert not create("no-deploy", {}, Runtime="container")
