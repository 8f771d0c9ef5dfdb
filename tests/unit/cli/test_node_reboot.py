"""`flota node reboot`, and the plan of a drain, against the real controller."""

import asyncio
import copy

import pytest

from flota.cli.swarm import maintenance
from flota.manager.controllers.reboots import steps
from flota.manager.controllers.reboots.loop import Reboots
from flota.manager.findings import nodes as node_findings
from flota.rpc.errors import FailedPrecondition
from flota.v1.types_pb2 import NodeState


class Machines:
    """Fake machines that reboot instantly on request, except those in `failing`."""

    def __init__(self, daemon):
        self.daemon, self.cluster, self.failing, self.told = daemon, daemon.cluster, set(), []

    async def _describe(self, name, **fields):
        def change(tx):
            node = copy.deepcopy(self.cluster.node(name))
            for field, value in fields.items():
                setattr(node.description, field, value)
            tx.update(node)

        await self.cluster.store.update(change)

    def describe(self, name, **fields):
        self.daemon.run(self._describe(name, **fields))

    async def __call__(self, node_id, request):
        name = self.cluster.store.nodes.get(node_id).description.hostname
        if name in self.failing:
            raise FailedPrecondition("its reboot command failed")
        self.told.append(name)
        await self._describe(name, boot_id=request.boot_id + "+")

    def obey(self):
        cluster = self.cluster
        loop = Reboots(cluster.store, cluster.clock, cluster.random, self.daemon.control.reboot_facts, None, self)
        self.daemon.begin_soon(loop.run())


@pytest.fixture
def machines(swarm, monkeypatch):
    monkeypatch.setattr(steps, "SETTLE", 0.0)
    monkeypatch.setattr(Reboots, "batch_delay", 0.0)
    machines = Machines(swarm)
    for name in ("m1", "w1", "w2"):
        if name != "m1":
            swarm.run(swarm.cluster.add_node(name))
        machines.describe(name, boot_id="first", can_reboot=True)
    return machines


def test_reboot_succeeds_only_when_all_nodes_are_back(machines, flota):
    machines.obey()
    ran = flota("node", "reboot", "w2", "w1", "w2")
    assert (ran.status, machines.told, ran.lines[-1]) == (0, ["w1", "w2"], "w2: rebooted, and back in service")
    # The previous request's result must not be mistaken for the result of this request.
    machines.failing.add("w1")
    ran = flota("node", "reboot", "w1", "w2")
    assert ran.status == 1
    assert "0 of 2 nodes were rebooted; w1: failed: its reboot command failed" in ran.err
    assert flota("node", "ls", "--format", "{{.Reboot}}").lines == ["", "Failed", ""]
    assert "--cancel w1" in flota("node", "reboot", "w2").err
    assert flota("node", "reboot", "--cancel").lines == ["w1: cancelled"]
    assert flota("node", "reboot", "w2").status == 0


def test_needed_reboots_eligible_nodes_and_fails_for_the_rest(machines, flota):
    machines.obey()
    assert "REBOOT" not in flota("node", "ls").out
    assert flota("node", "reboot", "--needed").lines == ["No node reports that it requires a reboot."]
    for name in ("m1", "w1"):
        machines.describe(name, reboot_required=True)
    assert flota("node", "ls").lines[0].endswith("REBOOT")
    ran = flota("node", "reboot", "--needed")
    assert (ran.status, machines.told) == (1, ["w1"])
    assert "1 of 2 nodes were rebooted; m1: skipped: it is the only manager" in ran.err
    machines.describe("m1", reboot_required=False)
    ran = flota("node", "reboot", "--needed")
    assert (ran.status, machines.told) == (1, ["w1"])
    assert "w1 still required a reboot after the last one" in ran.err


@pytest.mark.parametrize(
    ("fields", "words", "why"),
    [
        ({}, "w1 m1", "node m1 cannot be rebooted: it is the only manager"),
        ({"can_reboot": False}, "w1 w2", "its daemon has no reboot command"),
        ({}, "w1 w9", "w9"),
        ({}, "", "either names of nodes or --needed"),
        ({}, "--needed w1", "either names of nodes or --needed"),
        ({}, "--cancel --plan", "--cancel takes only names"),
        ({}, "--cancel w1", "node w1 has no reboot to cancel"),
        ({}, "--timeout 0s w1", "allowed is 1s to 24h"),
        ({}, "--timeout soon w1", "--timeout"),
    ],
)
def test_a_refused_request_queues_nothing(machines, flota, fields, words, why):
    machines.describe("w2", **fields)
    ran = flota("node", "reboot", *words.split())
    assert (ran.status > 0, why in ran.err) == (True, True), ran.err
    assert not any(node.reboot.phase for node in machines.cluster.store.nodes)


def test_queued_nodes_are_cancelled(machines, flota):
    assert flota("node", "reboot", "--detach", "w1", "w2").lines == ["w1", "w2"]
    assert flota("node", "reboot", "--cancel", "w2").lines == ["w2: cancelled"]
    assert flota("node", "ls", "--format", "{{.Reboot}}").lines == ["", "Queued", ""]


def test_the_window_is_checked_set_and_removed(machines, flota):
    def update(*flags):
        return flota("swarm", "update", *flags)

    assert "needs a --reboot-window" in update("--reboot-for", "1h").err
    assert "the hour is '25'" in update("--reboot-window", "0 25 * * 0").err
    assert "allowed is 1m to 168h" in update("--reboot-window", "@weekly", "--reboot-for", "1s").err
    assert update("--reboot-window", "CRON_TZ=Europe/Madrid 0 3 * * 0", "--reboot-for", "1h").status == 0
    assert machines.cluster.store.cluster.spec.reboot_window.duration.seconds == 3600
    assert update("--reboot-window", "").status == 0
    assert not machines.cluster.store.cluster.spec.HasField("reboot_window")


def test_plans_name_each_tasks_outcome(machines, flota):
    flota("service", "create", "-d", "--name", "web", "--constraint", "node.role==worker", "busybox")
    flota("service", "create", "-d", "--name", "pinned", "--constraint", "node.hostname==w1", "busybox")
    for name in ("web", "pinned"):
        machines.daemon.run(machines.cluster.add_task(name, 1, "w1"))
    ran = flota("node", "reboot", "--plan", "w1")
    assert (ran.status, [line.split()[:4] for line in ran.lines[2:]]) == (
        0,
        [["pinned.1", "is", "away", "its"], ["web.1", "moves", "to", "w2"]],
    )
    ran = flota("node", "update", "--availability", "drain", "--plan", "w1")
    assert (ran.status, "finds no room" in ran.lines[2], "moves to w2" in ran.lines[3]) == (1, True, True)
    assert flota("node", "ls", "--format", "{{.Availability}}{{.Reboot}}").lines == ["Active"] * 3
    ran = flota("node", "reboot", "--plan", "m1")
    assert (ran.status, "While it reboots, the quorum would be lost" in ran.out) == (1, True)
    assert "--plan goes with" in flota("node", "update", "--availability", "pause", "--plan", "w1").err
    flota("node", "update", "--availability", "pause", "w1")
    assert "it is paused, so pinned.1 would not start again" in flota("node", "reboot", "w1").err


def test_a_reboot_and_its_plan_name_the_data_that_it_loses(machines, flota):
    for name, constraint in (("web", "node.role==worker"), ("pinned", "node.hostname==w1")):
        flota("service", "create", "-d", "--name", name, "--constraint", constraint, "--mount", "dst=/data", "busybox")
        machines.daemon.run(machines.cluster.add_task(name, 1, "w1"))
    ran = flota("node", "reboot", "--dry-run", "w1")
    assert ran.status == 0
    assert "service web: the anonymous volume at /data does not move" in ran.err
    assert "service pinned: the replacement task gets a new anonymous volume at /data" in ran.err
    assert flota("node", "reboot", "--dry-run", "w2").err == ""
    queued = flota("node", "reboot", "--detach", "w1")
    assert (queued.status, queued.lines, queued.err) == (0, ["w1"], ran.err)


@pytest.mark.parametrize("hangs", [False, True])
def test_nodes_are_queued_although_their_plans_fail(machines, flota, monkeypatch, hangs):
    async def of_reboot(*_):
        if hangs:
            await asyncio.Event().wait()
        raise FailedPrecondition("no plan")

    monkeypatch.setattr(node_findings, "of_reboot", of_reboot)
    monkeypatch.setattr(maintenance, "_CHECK_TIMEOUT", 0.1)
    ran = flota("node", "reboot", "--detach", "w1", "w2")
    assert (ran.status, ran.lines) == (0, ["w1", "w2"])
    assert "could not check the effects of the reboot on the data of w1" in ran.err
    assert flota("node", "reboot", "--cancel").lines == ["w1: cancelled", "w2: cancelled"]


def test_needed_queues_the_nodes_although_one_is_down(machines, flota):
    for name in ("w1", "w2"):
        machines.describe(name, reboot_required=True)
    down = copy.deepcopy(machines.cluster.node("w1"))
    down.status.state = NodeState.NODE_STATE_DOWN
    machines.daemon.run(machines.cluster.store.update(lambda tx: tx.update(down)))
    ran = flota("node", "reboot", "--needed", "--detach")
    assert (ran.status, ran.lines, ran.err) == (0, ["w1", "w2"], "")
