"""A rolling upgrade of a simulated swarm in virtual time: node order, health waits, and stopping on faults."""

import asyncio
import socket
from dataclasses import dataclass, field
from pathlib import Path

import grpc.aio
import pytest

from flota.admin.upgrade.plan import Do, Snapshot, UpgradePlan, hindrance, in_order, name_of
from flota.admin.upgrade.run import RealSwarm, Stopped, carry_out
from flota.simulation import virtual_time
from flota.terminal.session import Session
from flota.v1.objects_pb2 import ManagerStatus, Node
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.types_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER, NODE_STATE_DOWN, NODE_STATE_READY
from flota.v1.upgrades_pb2 import NodeRelease, Upgrade

LIMIT = 600.0
# Faults of a node during its upgrade, with the expected error messages.
FAULTS = {
    "refuses": "its package sources have no flota 2",
    "silent": "node … cannot be reached at the moment (for …",
    "apt fails": "E: Unable to locate package",
    "interrupted": "the installation was interrupted",
    "keeps the old daemon": "its daemon still runs 1 (for …",
    "daemon does not start": "node … is down (for …",
    "task is lost": "service web runs 3 of 4 tasks (for …",
}
MANAGER_FAULTS = {
    "does not catch up": "its manager has not caught up (for …",
    "manager stays away": "its manager is not reachable: its disk refuses (for …",
}


@dataclass
class SimulatedSwarm:
    """Three managers and two workers. The command runs on the leader, m1. `faults` maps nodes to their faults."""

    faults: dict[str, str] = field(default_factory=dict)
    names: tuple[str, ...] = ("m1", "m2", "m3", "w1", "w2")
    leader: str = "m1"
    # When each node was asked to upgrade.
    told: dict[str, float] = field(default_factory=dict)
    orders: list[str] = field(default_factory=list)

    def age(self, name: str) -> float:
        """Return the seconds since the upgrade request. Installing takes 5 s, then the daemon is down for 3 s."""
        return asyncio.get_running_loop().time() - self.told[name] if name in self.told else -1.0

    def away(self, name: str) -> bool:
        if self.faults.get(name) == "daemon does not start":
            return self.age(name) >= 5
        return 5 <= self.age(name) < 8 and self.faults.get(name) not in ("apt fails", "interrupted")

    def release(self, name: str) -> NodeRelease:
        fault, age = self.faults.get(name), self.age(name)
        if self.away(name):
            return NodeRelease(node_id=name, error=f"node {name} is down")
        upgrade = Upgrade(version="2") if age >= 0 else None
        if upgrade is not None:
            upgrade.state = Upgrade.STATE_INSTALLING if age < 5 else Upgrade.STATE_INSTALLED
            if age >= 5 and fault == "apt fails":
                upgrade.state, upgrade.output = Upgrade.STATE_FAILED, "Reading…\nE: Unable to locate package\nbye"
            if age >= 5 and fault == "interrupted":
                upgrade.state = Upgrade.STATE_INTERRUPTED
        new = age >= 8 and fault not in ("apt fails", "interrupted", "keeps the old daemon")
        return NodeRelease(node_id=name, running="2" if new else "1", available=["2", "1"], upgrade=upgrade)

    def node(self, name: str) -> Node:
        node = Node(id=name.upper(), role=NODE_ROLE_MANAGER if name[0] == "m" else NODE_ROLE_WORKER)
        node.description.hostname = name
        node.status.state = NODE_STATE_DOWN if self.away(name) else NODE_STATE_READY
        if name[0] == "m":
            status, fault = node.manager_status, self.faults.get(name)
            status.raft_id, status.leader = int(name[1]), name == self.leader
            status.reachability = ManagerStatus.REACHABILITY_REACHABLE
            if self.away(name) or (fault == "manager stays away" and self.age(name) >= 8):
                status.reachability = ManagerStatus.REACHABILITY_UNREACHABLE
                status.trouble = "its disk refuses"
            # A restarted manager catches up within four seconds.
            status.behind = 5000 if 8 <= self.age(name) < (1e9 if fault == "does not catch up" else 12) else 3
        return node

    async def poll(self, node_id: str) -> Snapshot:
        name = node_id.lower()
        if self.away(self.leader):
            self.leader = "m2"
        away = [name for name in self.names if self.away(name)]
        assert len(away) <= 1, "never two nodes at once"
        if "m1" in away:
            return Snapshot(error="Cannot connect to the flota daemon")
        lost = any(self.faults.get(name) == "task is lost" and self.age(name) >= 5 for name in self.names)
        return Snapshot(
            nodes=[self.node(name) for name in self.names],
            releases={node_id: self.release(name)} if name else {},
            # The service `broken` was unhealthy before the upgrade, so it must not block it.
            services={"web": (3 if lost else 4, 4), "broken": (0, 2)},
        )

    async def begin(self, node: Node, version: str) -> str:
        name = name_of(node)
        self.orders.append(name)
        fault = self.faults.get(name)
        if fault == "refuses":
            raise Stopped(node, f"its package sources have no flota {version}")
        if fault == "silent":
            return f"node {name} cannot be reached at the moment"
        self.told[name] = asyncio.get_running_loop().time()
        if fault == "answer is lost":
            return "the connection broke"
        return ""


def run(swarm: SimulatedSwarm, *ids: str) -> list[str]:
    said: list[str] = []
    virtual_time.run(carry_out(UpgradePlan("2", map(str.upper, ids or swarm.names), LIMIT), swarm, said.append))
    return said


def test_workers_then_followers_then_the_leader_are_upgraded_one_at_a_time() -> None:
    swarm = SimulatedSwarm()
    said = run(swarm)
    assert swarm.orders == ["w1", "w2", "m2", "m3", "m1"]
    assert [line for line in said if "all is well" in line] == [
        "w1: runs 2, and all is well (after 11 s)",
        "w2: runs 2, and all is well (after 11 s)",
        *(f"{name}: runs 2, and all is well (after 15 s)" for name in ("m2", "m3", "m1")),
    ]
    assert "m1: Cannot connect to the flota daemon" in said


@pytest.mark.parametrize("name", ["w1", "w2", "m2", "m3", "m1"])
@pytest.mark.parametrize("fault", FAULTS | MANAGER_FAULTS)
def test_each_fault_stops_the_upgrade_before_the_next_node(name: str, fault: str) -> None:
    if fault in MANAGER_FAULTS and name[0] == "w":
        return
    swarm = SimulatedSwarm({name: fault})
    with pytest.raises(Stopped) as stopped:
        run(swarm)
    assert name_of(stopped.value.node) == name
    order = ["w1", "w2", "m2", "m3", "m1"]
    assert list(dict.fromkeys(swarm.orders)) == order[: order.index(name) + 1]
    expected = (FAULTS | MANAGER_FAULTS)[fault].replace("node …", f"node {name}")
    if (name, fault) == ("m1", "daemon does not start"):
        expected = "Cannot connect to the flota daemon (for …"
    assert str(stopped.value).startswith(f"stopped at node {name}: {expected.removesuffix('…')}")


def test_a_request_whose_response_is_lost_is_not_repeated() -> None:
    swarm = SimulatedSwarm({"w1": "answer is lost", "m1": "answer is lost"})
    run(swarm)
    assert swarm.orders == ["w1", "w2", "m2", "m3", "m1"]


def test_a_stopped_upgrade_can_be_resumed() -> None:
    swarm = SimulatedSwarm({"m2": "apt fails"})
    with pytest.raises(Stopped):
        run(swarm)
    swarm.faults.clear()
    swarm.told.clear()
    run(swarm, "m2", "m3", "m1")
    assert swarm.orders == ["w1", "w2", "m2", "m2", "m3", "m1"]


def test_a_node_removed_during_the_upgrade_is_skipped() -> None:
    swarm = SimulatedSwarm({"w1": "daemon does not start"})

    async def remove() -> None:
        await asyncio.sleep(60)
        swarm.names = tuple(name for name in swarm.names if name != "w1")

    async def both() -> None:
        await asyncio.gather(
            carry_out(UpgradePlan("2", map(str.upper, swarm.names), LIMIT), swarm, lambda _: None), remove()
        )

    virtual_time.run(both())
    assert swarm.orders == ["w1", "w2", "m2", "m3", "m1"]


def test_no_manager_is_restarted_if_that_would_lose_the_quorum() -> None:
    # m3 is unreachable throughout, for an unrelated reason.
    swarm = SimulatedSwarm({"m3": "manager stays away"}, told={"m3": -100.0})
    with pytest.raises(Stopped, match="only 1 of the other 2 managers are healthy, and 2 are needed"):
        run(swarm, "w1", "m2")
    assert swarm.orders == ["w1"]


@pytest.mark.parametrize("names", [("m1",), ("m1", "m2"), ("m1", "w1")])
def test_swarms_with_one_or_two_managers_are_still_upgraded(names: tuple[str, ...]) -> None:
    swarm = SimulatedSwarm(names=names)
    run(swarm)
    assert swarm.orders[-1] == "m1"
    assert set(swarm.orders) == set(names)


def test_hindrance_explains_why_a_node_is_skipped() -> None:
    swarm = SimulatedSwarm()
    node = Node(id="w1")
    node.status.state = NODE_STATE_DOWN
    known = NodeRelease(running="1", available=["2", "1"])
    assert hindrance(node, None, "2") == "it is down"
    assert hindrance(node, NodeRelease(error="by hand"), "2") == "by hand"
    assert hindrance(node, known, "2") == ""
    assert hindrance(node, known, "3") == "its package sources have no flota 3"
    # A node that already runs the version needs no package source.
    assert hindrance(node, NodeRelease(running="3"), "3") == ""
    assert [name_of(one) for one in in_order(map(swarm.node, swarm.names))] == ["w1", "w2", "m2", "m3", "m1"]


async def test_a_restarting_local_daemon_is_reported_as_not_started_yet(tmp_path: Path) -> None:
    """The restart is expected during the local node's upgrade, so the message must not read like an error."""
    session = Session(f"unix://{tmp_path}/flota.sock", "linearizable")
    try:
        assert (await RealSwarm(session).poll("")).error == "the daemon of this machine has not started again yet"
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await session.info()
        with socket.create_server(f"{tmp_path}/flota.sock", family=socket.AF_UNIX):
            assert str(session.failure(failed.value)).endswith("it was not listening a moment ago. Try again")
    finally:
        await session.close()


def test_no_node_is_upgraded_while_one_is_being_rebooted() -> None:
    node, other = Node(id="w1"), Node(id="w2")
    other.description.hostname, other.reboot.phase = "w2", NodeReboot.PHASE_REBOOTING
    plan, snapshot = UpgradePlan("2", ["w1"], LIMIT), Snapshot(nodes=[node, other])
    step = plan.step(snapshot, 0)
    assert (step.do, step.why) == (Do.WAIT, "w2 is being rebooted")
    other.reboot.phase = NodeReboot.PHASE_DONE
    assert plan.step(snapshot, 1).do == Do.BEGIN


@pytest.mark.parametrize(("managers", "is_expected"), [(2, True), (3, False)])
def test_force_new_cluster_is_not_suggested_while_one_of_two_managers_restarts(
    managers: int, is_expected: bool
) -> None:
    nodes = [Node(id=f"m{number}", role=NODE_ROLE_MANAGER) for number in range(managers)]
    for node in nodes:
        node.status.state, node.manager_status.reachability = NODE_STATE_READY, ManagerStatus.REACHABILITY_REACHABLE
    plan, lost = UpgradePlan("2", ["m0"], LIMIT), Snapshot(error="run flota swarm init --force-new-cluster")
    assert plan.step(Snapshot(nodes=nodes), 0).do == Do.BEGIN
    plan.begun(0)
    assert ("one of two managers" if is_expected else lost.error) in plan.step(lost, 1).why
    assert lost.error in plan.step(lost, LIMIT + 1).why
