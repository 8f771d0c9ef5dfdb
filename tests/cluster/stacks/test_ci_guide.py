"""A stack's operator runs the script of docs/guides/ci.md on a machine outside the swarm, with a private registry."""

import re
import tarfile
from pathlib import Path

import pytest

from flota.lab import busybox
from tests.cluster.daemon.laptop import PROGRAMS
from tests.cluster.images.registry import PASSWORD, USER, Registry
from tests.cluster.waiting import wait_until
from tests.unit.worker.images.making import MadeImage, entry, tar
from tests.vm.documents import steps

GUIDE = Path(__file__).parents[3] / "docs/guides/ci.md"
SERVER = {"Cmd": ["busybox", "httpd", "-f", "-p", "8080", "-h", "/app"], "Env": ["PATH=/bin"], "StopSignal": "SIGKILL"}
JOBS = """
x-job: &job
  command: [cat, /app/version]
  deploy: {mode: replicated-job, restart_policy: {condition: none}}
  x-flota: {schedule: "0 3 29 2 *"}
services:
  backup: {<<: *job, image: "REGISTRY/backup:1"}
  lost: {<<: *job, image: "REGISTRY/lost:1"}
"""


def image(version, *, is_healthy=True, migration="true", **config):
    files = [entry("app", tarfile.DIRTYPE), ("app/version", version.encode())]
    files.append((entry("app/migrate", mode=0o755), f"#!/bin/sh\n{migration}\n".encode()))
    files += [("app/health", b"ok")] * is_healthy
    return MadeImage([busybox._layer(busybox.executable()), tar(files)], SERVER | config, compression="gzip")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.needs("curl", "docker-registry", "skopeo")
def test_the_pipeline_deploys_rolls_back_and_can_be_retried(make_lab, tmp_path, request):
    lab = make_lab(1, 1)
    m1, runner = lab.nodes["m1"], lab.nodes["w1"]
    runner.flota("swarm", "leave")
    m1.flota("node", "rm", "--force", "w1")
    registry = Registry(tmp_path / "registry", auth=True, host=lab.plan.host_address)
    registry.start()
    request.addfinalizer(registry.stop)
    m1.flota("swarm", "update", "--insecure-registry", registry.address)
    registry.push(image("good"), "shop:good")
    registry.push(image("unmigrated", migration="false"), "shop:unmigrated")
    registry.push(image("broken", is_healthy=False), "shop:broken")
    backup = image("backup", Healthcheck={"Test": ["CMD", "false"]})
    registry.push(backup, "backup:1")

    files = dict(steps(GUIDE.read_text()))
    for name in ("compose.yml", "deploy.sh"):
        (tmp_path / name).write_text(files[name].replace("{order:", "{monitor: 500ms, order:"))
    created = m1.flota("user", "create", "deploy", "--role", "operator", "--stack", "shop", "--ci")
    variables = {
        "PATH": f"{PROGRAMS}:/usr/bin:/bin",
        "HOME": tmp_path,
        "FLOTA_CREDENTIALS": re.search(r"FLTCRD-[\w-]+", created)[0],
        "REGISTRY_USER": USER,
        "REGISTRY_PASSWORD": PASSWORD,
        "IMAGE": f"{registry.address}/shop",
        "URL": f"http://{m1.address}:8080/health",
    }

    def on_runner(command):
        environment = ["env", "-i", "-C", str(tmp_path), *(f"{name}={value}" for name, value in variables.items())]
        done = runner.exec([*environment, "sh", "-c", command], check=False)
        print(f"$ {command}\n{done.stdout}{done.stderr}")
        return done

    for tag, status in (("good", 0), ("unmigrated", 1), ("broken", 1)):
        assert on_runner(f"TAG={tag} sh deploy.sh").returncode == status
        assert on_runner(f"curl -s http://{m1.address}:8080/version").stdout == "good"
    # A job that is cancelled before its test leaves the broken version running. Its retry must not roll back to that.
    assert on_runner("TAG=broken flota stack deploy --with-registry-auth -c broken.yml shop").returncode == 0
    assert on_runner("TAG=broken sh deploy.sh").returncode == 1
    assert on_runner(f"curl -s http://{m1.address}:8080/version").stdout == "good"

    # A scheduled job runs after the pipeline's login has ended.
    (tmp_path / "jobs.yml").write_text(JOBS.replace("REGISTRY", registry.address))
    deployed = on_runner("flota stack deploy --with-registry-auth -c jobs.yml shop")
    assert deployed.returncode == 0
    assert "scheduled job shop_backup has the health check of its image" in deployed.stderr
    assert "the image of scheduled job shop_lost could not be fetched" in deployed.stderr
    wait_until(lambda: backup.id in m1.flota("image", "ls", "-q", "--no-trunc"), "the node has the job's image")
    registry.stop()
    # The tag may have moved, so a deploy that cannot ask the registry is no success.
    again = "flota stack deploy --detach --with-registry-auth -c jobs.yml shop"
    deployed = on_runner(again)
    assert (deployed.returncode, f"newest image of {registry.address}/backup:1:" in deployed.stderr) == (1, True)
    assert on_runner(f"{again} --resolve-image changed").returncode == 0
    # The guide's steps replace the credentials, and the job runs with the new user's rights.
    steps_to_replace = GUIDE.read_text().partition("## Replace the credentials")[2].split("```")[1]
    printed = [m1.flota(*line.split()[1:]) for line in steps_to_replace.strip().splitlines()]
    assert "was removed" in on_runner("flota service ls").stderr
    assert "the schedule of service shop_backup now belongs to deploy" in printed[2]
    variables["FLOTA_CREDENTIALS"] = re.search(r"FLTCRD-[\w-]+", printed[1])[0]
    ran = on_runner("flota service run shop_backup")
    assert (ran.returncode, ran.stdout.strip()) == (0, "backup")
