"""The way back to a real Docker after the project has changed. tests/unit/admin/take_over has the decisions."""

import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.admin.provisioning.facts import parse
from flota.admin.provisioning.ssh import script_text
from flota.lab import Lab, machine
from tests.cluster.stacks.docker_host import DockerHost
from tests.cluster.waiting import wait_until

# The application ends unless the database is up. Until then, the health check hangs.
COMPOSE = """
services:
  db:
    image: postgres:17
    restart: always
    entrypoint: sh -c 'rm -f /run/db/up; sleep 2; touch /run/db/up; exec sleep 1d'
    user: root
    stop_signal: SIGKILL
    healthcheck: {test: test -e /run/db/up || sleep 1d, timeout: 1s, start_period: 1m, start_interval: 1s}
    volumes: ["./run:/run/db"]
    deploy: {update_config: {monitor: 1s}}
  app:
    image: postgres:17
    depends_on: {db: {condition: service_healthy}}
    entrypoint: sh -c 'test -e /run/db/up && exec httpd -f -p 8000 -h /data'
    user: root
    stop_signal: SIGKILL
    ports: ["8080:8000"]
    volumes: ["./run:/run/db", "first:/data"]
    deploy: {update_config: {monitor: 1s}}
volumes:
  first:
"""
TAKE_OVER = "flota stack deploy --take-over --yes shop"
HAND_BACK = "flota stack hand-back --yes shop"


@pytest.mark.slow
@pytest.mark.needs("docker", "runc", "compose-newest")
@pytest.mark.timeout(600)
def test_every_way_back_ends_on_the_present_data(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    host = DockerHost(make_lab(managers=1, workers=0), tmp_path)
    file = tmp_path / "shop/compose.yml"
    (tmp_path / "shop/run").mkdir(parents=True)
    file.write_text(COMPOSE)

    def sh(line: str) -> str:
        return host.sh(f"({line}) 2>&1", "shop")

    def refusal(line: str) -> str:
        done = host.run(line, "shop")
        assert done.returncode == 1, done.stdout
        return done.stderr

    def check_serves(*rows: str) -> None:
        get = f"busybox wget -Y off -qO- http://{host.node.address}:8080/rows"
        wait_until(lambda: tuple(host.run(get).stdout.split()) == rows, f"the project serves {rows}")

    def guarded(socket: str = "/run/docker.sock") -> frozenset[str]:
        state = f"/var/lib/flota-lab/{host.lab.name}/m1"
        (tmp_path / "daemon.json").write_text(f'{{\n  "data-root": "{state}/docker"\n}}')
        script = script_text("facts.sh").replace("/var/lib/flota/", f"{state}/flota/")
        script = script.replace("/etc/docker/", f"{tmp_path}/").replace("/run/docker.sock", socket)
        (tmp_path / "facts.sh").write_text(script)
        return parse(host.run("sh facts.sh").stdout).guarded

    sh("docker compose up -d --pull never && docker exec shop-app-1 sh -c 'echo one >>/data/rows'")
    sh(f"{TAKE_OVER} && flota exec shop_app sh -c 'echo two >>/data/rows'")
    # If Docker does not answer, its files do.
    assert guarded() == guarded(f"{tmp_path}/silent.sock") == {"shop"}

    # An unchanged project is copied before its removal, and starts in the order of its dependencies.
    sh("rm run/up")
    said = sh(HAND_BACK)
    assert re.search(r"Copying volume.*Removing flota's services.*Copying the changes", said, re.DOTALL), said
    assert "Warning" not in said
    assert "last pass has failed" not in said
    check_serves("one", "two")
    assert guarded() == guarded(f"{tmp_path}/silent.sock") == set()

    assert "Docker on m1 runs it with newer data" in refusal("flota stack deploy shop")
    sh(TAKE_OVER)

    # The user renames the volume, and tidies Docker up. flota serves until the printed commands have run.
    file.write_text(COMPOSE.replace("first", "second"))
    sh("flota volume create --node m1 shop_second")
    sh("flota stack deploy shop && flota exec shop_app sh -c 'echo three >>/data/rows'")
    sh("docker network prune -f && docker image tag postgres:17 spare && docker image rm postgres:17")
    refused = refusal(HAND_BACK)
    assert "flota serves volume shop_second at /data" in refused
    assert "Docker has removed the network shop_default" in refused
    check_serves("three")
    # The lab has no registry, so Compose must not need one.
    assert "flota image save postgres:17 | docker load" in refused
    sh(refused.rpartition("present files: ")[2].strip())
    check_serves("three")

    # The refusal of a deploy names the way to flota's older data.
    sh("docker exec shop-app-1 sh -c 'echo four >>/data/rows'")
    sh(refusal("flota stack deploy shop").rpartition("first run there: ")[2].strip())
    sh("flota stack deploy shop")
    check_serves("three")


BOUND = """
services:
  app:
    image: busybox
    command: httpd -f -p 8000 -h /data
    stop_signal: SIGKILL
    ports: ["8080:8000"]
    volumes: ["./data:/data"]
    deploy: {update_config: {monitor: 1s}}
"""


@pytest.mark.slow
@pytest.mark.needs("docker", "runc", "compose-newest")
@pytest.mark.timeout(300)
def test_docker_gets_what_a_stopped_service_has_written_on_another_node(make_lab, tmp_path):
    lab = make_lab(managers=1, workers=1)
    host, worker, data = DockerHost(lab, tmp_path, with_database=False), lab.nodes["w1"], tmp_path / "shop/data"
    data.mkdir(parents=True)
    (data / "rows").write_text("one\n")
    (tmp_path / "shop/compose.yml").write_text(BOUND)
    host.sh(f"flota image save busybox | docker load && docker compose up -d --pull never && {TAKE_OVER}", "shop")

    # A service that has only run here is handed back, even if it is stopped.
    host.sh(f"flota service stop shop_app && {HAND_BACK} && {TAKE_OVER}", "shop")

    (tmp_path / "of-worker").mkdir()
    own_folder = ["mount", "--bind", str(tmp_path / "of-worker"), str(data)]
    subprocess.run(machine.entering(worker.pid, own_folder), check=True)
    (tmp_path / "shop/compose.yml").write_text(
        BOUND.replace("{update", "{placement: {constraints: [node.hostname==w1]}, update")
    )
    host.sh("flota stack deploy shop", "shop", 60)
    host.sh("flota exec shop_app sh -c 'echo two >/data/rows' && flota service stop shop_app")
    refused = host.run(HAND_BACK, "shop")
    assert (refused.returncode, f"{data} from node w1" in refused.stderr) == (1, True), refused

    # In place of ssh, rsync's shell shows it the worker's folder. The shell gets -l, the user and the host first.
    shell = tmp_path / "to-worker"
    shell.write_text(f'#!/usr/bin/env -S unshare --mount sh\nshift 3\n{shlex.join(own_folder)} && exec "$@"\n')
    shell.chmod(0o755)
    host.sh(refused.stderr.rpartition("present files: ")[2].strip(), "shop", variables={"RSYNC_RSH": str(shell)})
    get = f"busybox wget -Y off -qO- http://{host.node.address}:8080/rows"
    wait_until(lambda: host.run(get).stdout == "two\n", "Docker serves the worker's rows")
