"""What `docker stack deploy` keeps, by what the service's last deploy has named."""

import pytest
from aiohttp.test_utils import TestClient, TestServer

from flota.docker_api.backend import Backend
from flota.docker_api.endpoints.services import ROUTES
from flota.docker_api.server import application
from flota.specs.ownership import SHARED, STACK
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
        return self._daemon.run(self._send(body))

    async def _send(self, body: dict) -> list[str]:
        backend = Backend(self._daemon.host)
        server = TestServer(application(backend, ROUTES, lambda _: None))
        try:
            async with TestClient(server, headers={"User-Agent": "Docker-Client/28.2.2 (linux)"}) as client:
                while True:
                    stored = self._daemon.cluster.store.services.by_name("shop_web")
                    path = f"shop_web/update?version={stored.meta.version.index}" if stored else "create"
                    response = await client.post(f"/services/{path}", json=body)
                    if "out of sequence" not in await response.text():
                        return (await response.json())["Warnings"] or []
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
