"""Finds the disk calls of the event loops that carry heartbeats and DNS (disk_calls/sitecustomize.py)."""

import os
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import docker

from tests.cluster.reverse_proxy.swarms import HAPROXY
from tests.cluster.waiting import wait_until

STACK = """
services:
  web:
    image: app
    init: true
    command: sh -c 'echo started; exec httpd -f -h /etc'
    ports: ["8080:80"]
    volumes: ["data:/data", "/anonymous"]
    secrets: [key]
    configs: [settings]
    healthcheck: {test: "true", interval: 1s}
    deploy:
      update_config: {monitor: 1s}
      placement: {constraints: [node.role==worker]}
volumes: {data: {}}
secrets: {key: {file: Dockerfile}}
configs: {settings: {file: Dockerfile}}
"""


def use_standalone_container(client):
    network = client.networks.create("local")
    container = client.containers.run("busybox", "sleep 1d", volumes=["/anonymous"], detach=True)
    network.connect(container)
    container.rename("renamed")
    container.update(restart_policy={"Name": "always"})
    container.exec_run("touch /written")
    container.logs()
    container.diff()
    container.restart(timeout=0)
    network.disconnect(container)
    container.stop(timeout=0)
    chunks, _ = container.get_archive("/written")
    container.put_archive("/anonymous", b"".join(chunks))
    container.commit("committed")
    list(container.export())
    container.remove(v=True)
    network.remove()


def test_event_loops_leave_disks_to_threads(make_lab, tmp_path):
    calls = tmp_path / "calls"
    project = tmp_path / "project"
    project.mkdir()
    calls.touch()
    (project / "Dockerfile").write_text(
        "FROM busybox\nCOPY Dockerfile /\nRUN --mount=type=cache,target=/cache touch /built\n"
    )
    (project / "stack.yml").write_text(STACK)
    hooks = Path(__file__).with_name("disk_calls")
    with patch.dict(os.environ, PYTHONPATH=str(hooks), DISK_CALLS=str(calls), PATH=f"{os.environ['PATH']}:{HAPROXY}"):
        lab = make_lab(1, 1, forked=False)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    # A process that is starting reads its state, and has no heartbeats to send yet.
    assert calls.read_text(), "nothing was recorded"
    calls.write_text("")

    for command in (
        f"image build -t app {project}",
        f"stack deploy --detach=false -c {project}/stack.yml shop",
        "service update --route-add shop.test,access-log --env-add V=2 shop_web",
        "exec shop_web true",
        "logs shop_web",
        "service create --name job --mode replicated-job --restart-condition none busybox echo done",
        "service create --name db --mount source=rows,target=/rows,copies=2,every=1s,on-loss=copy "
        "--constraint node.role==manager --stop-grace-period 0s busybox sleep 1d",
        "service update --constraint-rm node.role==manager --update-monitor 1s db",
        "volume move rows w1",
        "volume create spare",
        "image inspect app",
        f"image save -o {tmp_path}/app.tar app",
        "system df",
        "stack rm --detach=false shop",
        "service rm job db",
    ):
        m1.flota(*command.split())
    wait_until(
        lambda: w1.run(["flota", "volume", "rm", "shop_data"], None, 60).returncode == 0, "the volume is removed"
    )
    with closing(docker.DockerClient(w1.environment()["DOCKER_HOST"])) as client:
        use_standalone_container(client)
    w1.flota("image", "prune", "--all", "--force")

    assert calls.read_text().splitlines() == []
