"""Which tasks a worker avoids, and how many probes it sends, on simulated lines in virtual time."""

import asyncio
import math
from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from flota.manager.dispatcher.reports import heartbeat_response
from flota.overlay.probing.liveness.answers import Answers
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer
from flota.worker.agent.contact import Contact
from flota.worker.cluster.local_failure_detection import Autonomy
from tests.unit.worker.node import virtual


class Sent:
    def __init__(self, delays):
        self.is_open = True
        self._clock = asyncio.get_running_loop().time
        self._due = {address: self._clock() + delay for address, delay in delays.items()}

    def answered(self):
        return {address for address, due in self._due.items() if due <= self._clock()}

    def close(self):
        self.is_open = False


class Worker:
    """Probes a service with five tasks on each of two nodes. A task's name is also its address."""

    def __init__(self, absent=frozenset()):
        # By node or task: the seconds until an answer.
        self.delays, self.absent, self.sent = {"near": 0.0, "far": 0.0}, absent, Counter()
        self.answers = Answers()
        probes = Mock(send=self._send, mute=AsyncMock(), answers=self.answers)
        network = Mock(probes=probes, lost_tasks=Mock(may_be_filtered=lambda peer: False))
        self._autonomy = Autonomy("own", network, Mock(), Mock(), Mock(), lambda: True, lambda: self.absent)
        self._nodes = {f"{node}{number}": node for node in self.delays for number in range(5)}
        peers = [
            NetworkPeer(network_id="net", service_id="web", task_id=name, node_id=node, addresses=[name], ready=True)
            for name, node in self._nodes.items()
        ]
        self._autonomy.apply([AssignmentChange(peer=peer) for peer in peers], complete=True)
        self._running = asyncio.create_task(self._autonomy.run())

    def replace_tasks(self, node):
        """Stop the node's tasks, and start another one there. Return whether that one is avoided at once."""
        new = f"new{len(self._nodes)}"
        old = [name for name, on in self._nodes.items() if on == node]
        removed = (NetworkPeer(network_id="net", task_id=name) for name in old)
        self._autonomy.apply([AssignmentChange(peer=peer, action="ACTION_REMOVE") for peer in removed], complete=False)
        self._nodes[new] = node
        peer = NetworkPeer(network_id="net", service_id="web", task_id=new, node_id=node, addresses=[new], ready=True)
        self._autonomy.apply([AssignmentChange(peer=peer)], complete=False)
        return self._autonomy.avoids(("net", new))

    async def _send(self, network_id, addresses):
        self.sent.update(self._nodes[name] for name in addresses)
        return Sent({name: self.delays.get(name, self.delays[self._nodes[name]]) for name in addresses})

    async def avoided_within(self, seconds):
        """Return the tasks that are avoided at any time of the next seconds."""
        found = set()
        for _ in range(round(seconds * 10)):
            await asyncio.sleep(0.1)
            found |= {name for name in self._nodes if self._autonomy.avoids(("net", name))}
        assert not self._running.done()
        return found


def tasks_of(node):
    return {f"{node}{number}" for number in range(5)}


@pytest.mark.parametrize("absent", [frozenset(), None], ids=["one probe a node", "one probe a task"])
@pytest.mark.parametrize("delay", [0.6, 2.0, 4.5])
@virtual
async def test_a_far_node_keeps_its_traffic_and_dead_nodes_lose_theirs(delay, absent):
    worker = Worker(absent)
    await worker.avoided_within(5)
    worker.delays["far"] = delay
    # Until its first answer arrives, a line that has become slow looks like a dead one.
    await worker.avoided_within(delay + 3)
    assert await worker.avoided_within(30) == set()
    worker.delays["near"] = math.inf
    assert await worker.avoided_within(2.6) == tasks_of("near")
    worker.delays.update(near=0.0, far=math.inf)
    await worker.avoided_within(2)
    assert await worker.avoided_within(12) == tasks_of("far")


@virtual
async def test_a_new_task_behind_a_dead_path_is_avoided_until_it_answers():
    worker = Worker()
    await worker.avoided_within(5)
    assert not worker.replace_tasks("far")
    worker.delays["far"] = math.inf
    await worker.avoided_within(5)
    assert (worker.replace_tasks("far"), worker.replace_tasks("near")) == (True, False)
    await worker.avoided_within(5)
    assert await worker.avoided_within(1) == {"new11"}
    worker.delays["far"] = 0.0
    assert worker.replace_tasks("far")
    await worker.avoided_within(2)
    assert await worker.avoided_within(5) == set()
    assert not worker.replace_tasks("far")


@pytest.mark.parametrize(
    ("delay", "absent", "probes"),
    [(0.015, frozenset(), 1), (0.015, frozenset({"near"}), 5), (0.015, None, 5), (0.002, frozenset(), 5)],
    ids=["reported", "not reported", "quick heartbeats", "slow heartbeats on a busy LAN"],
)
@virtual
async def test_each_task_is_probed_unless_it_is_far_and_the_managers_would_report_its_end(delay, absent, probes):
    worker = Worker(absent)
    worker.delays["near"] = delay
    await worker.avoided_within(5)
    worker.sent.clear()
    await worker.avoided_within(10)
    assert probes * 10 <= worker.sent["near"] <= probes * 20
    worker.delays["near3"] = math.inf
    assert await worker.avoided_within(2.6 if probes == 5 else 7) == {"near3"}


@virtual
async def test_the_probes_follow_the_distance_of_each_node():
    worker = Worker()
    for far, near in [("far", "near"), ("near", "far")]:
        worker.delays.update({far: 0.03, near: 0.002})
        await worker.avoided_within(5)
        worker.sent.clear()
        await worker.avoided_within(10)
        assert worker.sent[near] == 5 * worker.sent[far] > 0


@pytest.mark.parametrize(
    ("node", "delay", "lost"),
    [("far", math.inf, {"far1"}), ("far", 2.0, set()), ("near", math.inf, set())],
    ids=["lost", "late", "on a LAN"],
)
@virtual
async def test_a_worker_near_the_leader_notes_the_probes_that_far_nodes_lose(node, delay, lost):
    worker = Worker(absent=None)
    worker.delays["far"] = 0.03
    await worker.avoided_within(5)
    worker.delays[f"{node}1"] = delay
    await worker.avoided_within(1)
    del worker.delays[f"{node}1"]
    await worker.avoided_within(5)
    assert {peer.task_id for peer in worker.answers.take_far_losses()} == lost
    assert worker.answers.take_far_losses() == []


@pytest.mark.parametrize(("absent", "is_set"), [(None, False), ([], True), (["n"] * 16, True), (["n"] * 17, False)])
def test_the_leader_lists_all_absent_nodes_or_none(absent, is_set):
    response = heartbeat_response(1, 0, absent)
    assert (response.HasField("absent_nodes"), response.absent_nodes.ids) == (is_set, absent if is_set else [])


@pytest.mark.parametrize(("round_trip", "absent"), [(0.002, None), (0.015, frozenset())])
def test_a_worker_on_a_lan_probes_every_task(round_trip, absent):
    contact = Contact()
    contact.absent_nodes = frozenset()
    contact.round_trip.record(round_trip)
    assert contact.absent_nodes_if_slow == absent


@virtual
async def test_a_node_without_remote_tasks_waits_for_one_or_for_the_loss_of_its_session():
    session, saved = {"works": True}, Mock(exists=False)
    probes = Mock(send=AsyncMock(return_value=Sent({})), mute=AsyncMock(), answers=Answers(), has_unready=False)
    autonomy = Autonomy("own", Mock(probes=probes), Mock(), saved, Mock(), lambda: session["works"])
    autonomy.apply([], complete=True)
    running = asyncio.create_task(autonomy.run())
    await asyncio.sleep(10)
    probes.mute.reset_mock()
    await asyncio.sleep(600)
    assert not probes.mute.called
    session["works"] = False
    autonomy.wake()
    await asyncio.sleep(0.1)
    assert saved.save.called
    session["works"] = True
    await asyncio.sleep(10)
    peer = NetworkPeer(network_id="net", service_id="web", task_id="t", node_id="w1", addresses=["t"], ready=True)
    autonomy.apply([AssignmentChange(peer=peer)], complete=False)
    await asyncio.sleep(0.1)
    assert probes.send.called
    running.cancel()
