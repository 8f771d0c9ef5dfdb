"""What a user does on the first day, on one swarm with default settings. Each result is checked by a request."""

import urllib.request
from contextlib import suppress
from http.client import HTTPException

import pytest

from tests.cluster.labs import lab_up
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.xdist_group("journeys")

MANAGERS = ("m1", "m2", "m3")
# Each replica serves its version, slot and node.
STACK = """
services:
  web:
    image: busybox
    init: true
    command: sh -c 'echo $$VERSION $$TASK > /tmp/index.html; exec httpd -f -h /tmp'
    environment: {VERSION: first, TASK: "{{.Task.Slot}} {{.Node.Hostname}}"}
    ports: ["8080:80"]
    deploy: {replicas: 2}
"""


@pytest.fixture(scope="module")
def machines():
    with lab_up(3, 1, swarm=False) as lab:
        m1, *others = lab.nodes.values()
        m1.flota("swarm", "init", "--advertise-addr", m1.address)
        for node in others:
            role = "manager" if node.name in MANAGERS else "worker"
            node.flota("swarm", "join", "--token", m1.flota("swarm", "join-token", "-q", role).strip(), m1.address)
        yield lab


@pytest.fixture
def swarm(machines):
    """The swarm with all nodes ready."""
    for node in machines.nodes.values():
        if not node.running:
            machines.start(node.name)
    with LabSwarm(machines) as swarm:
        wait_until(lambda: swarm.ready() == set(machines.nodes), "all nodes are ready")
        yield swarm


@pytest.fixture
def m1(swarm):
    """The first manager, after it has deployed STACK. The deploy undoes the previous test's changes."""
    node = swarm.lab.nodes["m1"]
    node.exec(["flota", "stack", "deploy", "--resolve-image", "never", "-c", "-", "shop"], input=STACK)
    return node


def replicas_behind(node, count):
    """Request the node's published port until exactly `count` replicas answer. Return their versions and nodes."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def fetch():
        with opener.open(f"http://{node.address}:8080/", timeout=5) as response:
            return response.read().decode()

    def pages():
        with suppress(OSError, HTTPException):
            distinct = {fetch() for _ in range(10 * count)}
            return len(distinct) == count and distinct

    versions, _, nodes = zip(*map(str.split, wait_until(pages, f"{count} replicas answer at {node.name}")), strict=True)
    return set(versions), set(nodes)


def test_init_and_join_form_a_swarm(swarm):
    def roles():
        listed = swarm.lab.nodes["m3"].flota("node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}")
        return sorted(line.strip() for line in listed.splitlines())

    wait_until(lambda: roles() == ["Ready", "Ready Leader", "Ready Reachable", "Ready Reachable"], "m3 lists all nodes")


def test_a_deployed_stack_answers_on_every_node(swarm, m1):
    for node in swarm.lab.nodes.values():
        versions, nodes = replicas_behind(node, 2)
        assert (versions, len(nodes)) == ({"first"}, 2)


def test_a_task_reaches_a_replica_on_another_node_by_name(m1):
    def slots():
        script = "for i in 1 2 3 4 5 6; do wget -qO- http://web; done"
        return {page.split()[1] for page in m1.flota("exec", "shop_web", "sh", "-c", script).splitlines()}

    wait_until(lambda: len(slots()) == 2, "both replicas answer over the overlay network")


def test_scaling_adds_and_removes_replicas(swarm, m1):
    m1.flota("service", "scale", "shop_web=4")
    assert replicas_behind(m1, 4) == ({"first"}, set(swarm.lab.nodes))
    m1.flota("service", "scale", "shop_web=2")
    assert len(replicas_behind(m1, 2)[1]) == 2


def test_an_update_serves_the_new_version_and_a_rollback_the_old_one(m1):
    m1.flota("service", "update", "--env-add", "VERSION=second", "shop_web")
    assert replicas_behind(m1, 2)[0] == {"second"}
    m1.flota("service", "rollback", "shop_web")
    assert replicas_behind(m1, 2)[0] == {"first"}


def test_a_version_that_crashes_fails_its_update_and_is_rolled_back(m1):
    update = ["flota", "service", "update", "--update-failure-action", "rollback", "--args", "false", "shop_web"]
    assert m1.exec(update, check=False).returncode == 1
    assert replicas_behind(m1, 2)[0] == {"first"}


def test_a_constraint_moves_replicas_to_the_matching_node(m1):
    m1.flota("node", "update", "--label-add", "disk=ssd", "w1")
    m1.flota("service", "update", "--constraint-add", "node.labels.disk==ssd", "shop_web")
    assert replicas_behind(m1, 2)[1] == {"w1"}


def test_the_replicas_of_a_lost_worker_are_replaced(swarm, m1):
    m1.flota("service", "scale", "shop_web=4")
    assert "w1" in replicas_behind(m1, 4)[1]
    swarm.lab.kill("w1")
    assert replicas_behind(m1, 4) == ({"first"}, set(MANAGERS))


def test_the_swarm_accepts_changes_after_it_has_lost_its_leader(swarm, m1):
    [leader] = [name for name, node in swarm.nodes().items() if node.manager_status.leader]
    survivor = next(swarm.lab.nodes[name] for name in MANAGERS if name != leader)
    swarm.lab.kill(leader)
    wait_until(lambda: swarm.ready(survivor.name) == set(swarm.lab.nodes) - {leader}, "a new leader notices the loss")
    survivor.flota("service", "scale", "shop_web=3")
    assert replicas_behind(survivor, 3)[0] == {"first"}
