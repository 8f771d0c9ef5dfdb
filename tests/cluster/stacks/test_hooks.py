"""Hooks and the worker's own health checks, in a stack of real containers."""

from pathlib import Path

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

COMPOSE = """
x-quick: &quick
  image: busybox
  init: true
  healthcheck: {interval: 200ms, retries: 25}
services:
  web:
    <<: *quick
    command: httpd -f -p 8080 -h /www
    volumes: ["/www", "FOLDER:/seen"]
    pre_start:
      - command: sh -c 'echo once-$$A >> /seen/log; echo migrating; STEP'
        environment: [A=1]
      - {image: "busybox:latest", command: sh -c 'echo prepared | tee /www/up', per_replica: true}
    post_start: [{command: sh -c 'echo started-$$(id -u) >> /seen/log', user: "7"}]
    pre_stop: [{command: sh -c 'wget -qO- 127.0.0.1:8080/up >> /seen/log'}]
    deploy: {replicas: 2, update_config: {monitor: 100ms}, placement: {constraints: [node.hostname==w1]}}
    x-flota: {health_http: 8080/up}
"""


@pytest.mark.timeout(300)
def test_hooks_run_in_their_order_and_a_failed_step_keeps_the_old_version(swarm: LabSwarm, tmp_path: Path) -> None:
    m1, file, log = swarm.lab.nodes["m1"], tmp_path / "compose.yml", tmp_path / "seen/log"
    log.parent.mkdir()
    log.touch()
    log.chmod(0o666)

    def deploy(step: str):
        file.write_text(COMPOSE.replace("FOLDER", str(log.parent)).replace("STEP", step))
        return m1.exec(["flota", "stack", "deploy", "-c", str(file), "hooks"], check=False)

    deploy("true").check_returncode()
    assert log.read_text().split() == ["once-1", "started-7", "started-7"]
    assert sorted(m1.flota("service", "logs", "--raw", "hooks_web").split()) == ["migrating", "prepared", "prepared"]
    tasks = swarm.tasks("hooks_web")

    failed = deploy("exit 3")
    assert failed.returncode
    assert "step 1 of pre_start failed: exit code 3" in failed.stdout + failed.stderr
    assert {one.id for one in swarm.tasks("hooks_web")} == {one.id for one in tasks}

    m1.flota("stack", "rm", "hooks")
    assert log.read_text().split()[3:] == ["once-1", "prepared", "prepared"]


def test_a_server_on_localhost_is_not_healthy(swarm: LabSwarm) -> None:
    m1 = swarm.lab.nodes["m1"]
    quick = ("--detach", "--health-tcp=80", "--health-interval=200ms", "--init", "--restart-condition=none")
    m1.flota("service", "create", "--name=own", *quick, "busybox", "httpd", "-f", "-p", "127.0.0.1:80")
    m1.flota("service", "create", "--name=all", *quick, "--health-retries=100", "busybox", "httpd", "-f")
    wait_until(lambda: ":80: Connection refused" in m1.flota("service", "ps", "--no-trunc", "own"), "own fails")
    wait_until(lambda: swarm.runs("all", 1), "all is healthy")
