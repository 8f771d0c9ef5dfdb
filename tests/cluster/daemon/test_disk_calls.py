"""Finds the disk calls of the event loops that carry heartbeats and DNS (disk_calls/sitecustomize.py)."""

import os
from pathlib import Path
from unittest.mock import patch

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


# A worker reads metadata and small records. A frozen file system allows that, and caches usually answer.
READS = {"os.stat", "os.lstat", "os.statvfs", "os.access", "os.read", "os.listdir", "os.scandir", "os.getxattr"}
# No other pull or build may take the file between the decision to delete it and this rename.
RENAMERS = ("worker.images.registry.partial_blobs:_set_aside", "worker.building.cache_mounts:_remove")


def is_allowed(call, callers):
    if call in READS:
        return "manager." not in callers
    return call == "os.rename" and callers.startswith(RENAMERS)


def test_event_loops_leave_disk_writes_to_threads(make_lab, tmp_path):
    calls = tmp_path / "calls"
    project = tmp_path / "project"
    project.mkdir()
    (project / "Dockerfile").write_text("FROM busybox\nCOPY Dockerfile /\nRUN touch /built\n")
    (project / "stack.yml").write_text(STACK)
    hooks = Path(__file__).with_name("disk_calls")
    with patch.dict(os.environ, PYTHONPATH=str(hooks), DISK_CALLS=str(calls), PATH=f"{os.environ['PATH']}:{HAPROXY}"):
        lab = make_lab(1, 1, forked=False)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    # A process that is starting has no heartbeats to send yet.
    calls.touch()

    for command in (
        f"image build -t app {project}",
        f"stack deploy --detach=false -c {project}/stack.yml shop",
        "service update --route-add shop.test --env-add V=2 shop_web",
        "exec shop_web true",
        "logs shop_web",
        "service create --name job --mode replicated-job --restart-condition none busybox echo done",
        "system df",
        "stack rm --detach=false shop",
        "service rm job",
    ):
        m1.flota(*command.split())
    wait_until(
        lambda: w1.run(["flota", "volume", "rm", "shop_data"], None, 60).returncode == 0, "the volume is removed"
    )
    w1.flota("image", "prune", "--all", "--force")

    found = calls.read_text().splitlines()
    assert found, "nothing was recorded"
    assert [line for line in found if not is_allowed(*line.split(" ", 1))] == []
