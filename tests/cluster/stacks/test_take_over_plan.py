"""What a take-over's plan promises, beside a real Docker. tests/unit/admin/take_over has the decisions."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.stacks.docker_host import DockerHost
from tests.cluster.waiting import wait_until

# With this interval, only an early check can pass within a minute.
COMPOSE = """
services:
  db:
    image: postgres:17
    restart: always
    entrypoint: sh -c 'touch /var/lib/postgresql/data/rows; exec sleep 1d'
    user: root
    stop_signal: SIGKILL
    environment: [TOKEN]
    healthcheck: {test: "true", interval: 1h}
    volumes: ["./data:/var/lib/postgresql/data"]
    networks: {back: {ipv4_address: 172.29.0.2}}
    deploy: {update_config: {monitor: 1s}}
networks:
  back: {external: true}
"""


@pytest.mark.slow
@pytest.mark.needs("docker", "runc", "compose-newest")
@pytest.mark.timeout(300)
def test_the_stack_continues_what_docker_ran(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    host = DockerHost(make_lab(managers=1, workers=0), tmp_path)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/compose.yml").write_text(COMPOSE)
    host.sh("docker network create --internal --subnet 172.29.0.0/24 back")
    host.sh("TOKEN=hunter2 docker compose up -d --pull never && docker update --cpus 0.5 shop-db-1", "shop")
    wait_until((tmp_path / "shop/data/rows").exists, "Docker's container has written")

    said = host.sh("flota stack deploy --take-over --yes --timeout 55s shop 2>&1", "shop")
    print(said)
    for text in ("TOKEN (only in Docker)", "CPU limit is 0.5", "cannot check whether the tag", "downtime: under 1 s"):
        assert text in said
    assert "hunter2" not in said
    [network] = json.loads(host.node.flota("network", "inspect", "back"))
    assert (network["Internal"], network["IPAM"]["Config"][0]["Subnet"]) == (True, "172.29.0.0/24")
    assert "172.29.0.2" in host.sh("flota exec shop_db cat /etc/hosts").split()

    def problems() -> str:
        return host.node.flota("status", check=False)

    assert "Docker's container" not in problems()
    host.sh(f"docker run -d --name stray --network none -v {tmp_path}/shop/data:/d --entrypoint sleep postgres:17 1d")
    wait_until(lambda: "Docker's container stray writes to" in problems(), "the second writer is a problem", step=2)
    print(problems())
