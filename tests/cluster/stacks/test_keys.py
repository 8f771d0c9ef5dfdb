"""The Compose keys that Docker Swarm lacks, as real containers see them."""

from pathlib import Path

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

COMPOSE = """
x-quick: &quick
  image: busybox
  init: true
  command: sleep 1000
  deploy: {update_config: {monitor: 100ms}}
services:
  limited:
    <<: *quick
    environment: [VERSION=NUMBER]
    hostname: box
    domainname: example.org
    cpu_quota: 25000
    cpu_period: 50000
    cpu_shares: 262144
    cpuset: "0"
    cgroup: private
    device_cgroup_rules: ["b 7:0 rm"]
    blkio_config: {device_read_bps: [{path: /dev/loop0, rate: 1mb}]}
  shared:
    <<: *quick
    cgroup: host
    pull_policy: never
    entrypoint: []
    depends_on: {limited: {restart: true}}
"""
# The files of cgroup v1 and v2.
LIMITS = """cd /sys/fs/cgroup; cat cpu/cpu.cfs_quota_us cpu/cpu.shares blkio/blkio.throttle.read_bps_device \
    cpu.max cpu.weight io.max 2>/dev/null; true"""
OPENS_DEVICE = "mknod /dev/l b 7 0 && head -c0 /dev/l && echo opened; true"


@pytest.mark.timeout(600)
def test_containers_have_the_limits_of_their_file(swarm: LabSwarm, tmp_path: Path) -> None:
    m1, file = swarm.lab.nodes["m1"], tmp_path / "compose.yml"

    def deploy(text):
        file.write_text(text)
        return m1.exec(["flota", "stack", "deploy", "-c", str(file), "keys"], check=False)

    def inside(service, script):
        return m1.flota("exec", f"keys_{service}", "sh", "-c", script).split()

    def tasks():
        return {task.id for task in swarm.tasks("keys_shared")}

    missing = deploy("services: {a: {image: nowhere, pull_policy: never}}")
    assert (missing.returncode, "no node has the image nowhere" in missing.stderr) == (1, True), missing
    done = deploy(COMPOSE.replace("NUMBER", "1"))
    assert not done.returncode, done
    v1, v2 = ["50000", "262144", "7:0", "1048576"], ["50000", "100000", "10000", "7:0", "rbps=1048576"]
    assert inside("limited", LIMITS)[:5] in (v1, v2)
    assert inside("limited", "grep Cpus_allowed_list /proc/1/status")[1] == "0"
    assert inside("limited", "hostname -f") == ["box.example.org"]
    assert (inside("limited", OPENS_DEVICE), inside("shared", OPENS_DEVICE)) == (["opened"], [])
    namespaces = [inside(service, "readlink /proc/self/ns/cgroup") for service in ("limited", "shared")]
    of_nodes = [[node.exec(["readlink", "/proc/self/ns/cgroup"]).stdout.strip()] for node in swarm.lab.nodes.values()]
    assert [namespace in of_nodes for namespace in namespaces] == [False, True]

    before = tasks()
    deploy(COMPOSE.replace("NUMBER", "1")).check_returncode()
    assert tasks() == before
    deploy(COMPOSE.replace("NUMBER", "2")).check_returncode()
    wait_until(lambda: tasks() - before, "the dependent service has a new task")
    m1.flota("stack", "rm", "keys")
