"""Docker's CLI stops waiting for convergence at the same point as flota's CLI."""

import json

import pytest

from tests.cluster.docker_api.transcripts import DEBIAN
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.needs("docker"), pytest.mark.xdist_group("gateway")]
STACK = """
version: "3.8"
services:
  web:
    image: busybox
    init: true
    command: sleep 9999
    environment: {V: "%s"}
    ports: ["18082:80"]
    deploy: {update_config: {monitor: 200ms}}
"""


@pytest.fixture
def docker(swarm, client):
    node = swarm.nodes["m1"]
    return lambda *argv: node.exec(["timeout", "120", DEBIAN, "-H", "unix:///run/flota/docker.sock", *argv]).stdout


def test_docker_sees_the_end_of_a_replicated_job(docker):
    mode = ("--mode", "replicated-job", "--replicas", "3", "--max-concurrent", "2")
    assert "job complete" in docker("service", "create", "--name", "migrate", *mode, "busybox", "true")
    assert "job complete" in docker("service", "update", "--force", "migrate")


def test_flota_and_docker_take_turns_on_one_stack(swarm, client, docker, tmp_path):
    flota, file = swarm.nodes["m1"].flota, tmp_path / "compose.yml"

    def running():
        return flota("service", "ps", "-q", "--filter", "desired-state=running", "turns_web")

    def update_state():
        return json.loads(docker("service", "inspect", "turns_web"))[0].get("UpdateStatus", {}).get("State")

    file.write_text(STACK % 1)
    flota("stack", "deploy", "-c", str(file), "turns")
    first = running()
    docker("stack", "deploy", "-c", str(file), "turns")
    assert "converged" in docker("service", "update", "turns_web")
    flota("stack", "deploy", "-c", str(file), "turns")
    assert running() == first
    file.write_text(STACK % 2)
    docker("stack", "deploy", "-c", str(file), "turns")
    wait_until(lambda: update_state() == "completed", "the update completes")
    second = running()
    docker("service", "update", "--detach", "turns_web")
    assert update_state() is None, "a repeated update does not show the previous result"
    flota("stack", "deploy", "-c", str(file), "turns")
    assert running() == second != first
    flota("stack", "rm", "turns")
