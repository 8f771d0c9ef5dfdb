"""Services that declare a quorum share one disruption budget, and others do not. The programs say how many answer."""

import asyncio
import copy
from contextlib import asynccontextmanager
from math import inf
from unittest.mock import patch

import pytest

from flota.manager.dispatcher import heartbeats
from flota.specs.access.ownership import STACK
from flota.v1 import control_pb2 as api
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount
from tests.simulation.lifecycle.commands import Operator
from tests.simulation.lifecycle.swarm import LifecycleSwarm, ProgramKernel, now
from tests.simulation.scenes import in_scene

MEMBERS = ("a", "b", "c")


class Cluster:
    def __init__(self, swarm):
        self.swarm = swarm
        self.operator = Operator(swarm)
        # Programs that need a peer look for it among these runs.
        self.runs = swarm.record.jobs = swarm.record.runs

    async def create(self, names=MEMBERS, image="slow:1", *, quorum="db", stack="kv", node="", volume=True, **fields):
        for name in names:
            spec = ServiceSpec(annotations={"name": name, "labels": {STACK: stack}}, quorum=quorum, **fields)
            if not spec.WhichOneof("mode"):
                spec.replicated.replicas = 1
            container = spec.task.container
            container.image = image
            container.healthcheck.test[:] = ["CMD", "check"]
            container.healthcheck.start_period.seconds = 20
            if volume:
                container.mounts.add(type=Mount.TYPE_VOLUME, source=f"{stack}_{name}", target="/data")
            if node:
                spec.task.placement.constraints.append(f"node.hostname=={node}")
            await self.swarm.control.CreateService(api.CreateServiceRequest(spec=spec), None)
        await asyncio.sleep(20)
        self.since = now()

    async def send(self, name, **fields):
        version = self.swarm.store.services.by_name(name).meta.version
        await self.swarm.control.UpdateService(
            api.UpdateServiceRequest(service_id=name, version=version, **fields), None
        )

    async def edit(self, name, **fields):
        spec = copy.deepcopy(self.swarm.store.services.by_name(name).spec)
        spec.MergeFrom(ServiceSpec(**fields))
        await self.send(name, spec=spec)

    async def deploy(self, image, names=MEMBERS):
        await asyncio.gather(*(self.edit(name, task={"container": {"image": image}}) for name in names))

    async def until_answering(self, image, count=3):
        await self.swarm.wait(lambda: self.answering("image").count(image) == count, 200)
        assert self.answering("image").count(image) == count, self.swarm.snapshot()

    def answering(self, field):
        return sorted(getattr(run, field) for run in self.runs if run.answers(now()))

    @property
    def fewest(self):
        """The lowest number of programs that have answered at once since the creation."""
        times = [now(), *(run.answers_until for run in self.runs if self.since <= run.answers_until < inf)]
        return min(sum(run.answers(time) for run in self.runs) for time in times)

    @property
    def causes(self):
        return " ".join(task.blocked_by for task in self.swarm.store.tasks)


@asynccontextmanager
async def three_nodes():
    with patch.object(heartbeats, "_POLL_INTERVAL", inf):
        async with LifecycleSwarm(seed=0).alive(3) as swarm:
            yield (Cluster(swarm),)


story = in_scene(three_nodes, provided=1)


@pytest.mark.parametrize(("quorum", "fewest"), [("db", 2), ("", 0)])
@story
async def test_a_deploy_and_its_rollback_stop_one_member_at_a_time(cluster, quorum, fewest):
    # The last member waits for longer than its deadline.
    await cluster.create(quorum=quorum, update={"parallelism": 1, "deadline": {"seconds": 12}})
    await cluster.deploy("slow:2")
    await asyncio.sleep(7)
    assert sum("its turn in quorum" in rollout.message for rollout in cluster.swarm.store.rollouts) == fewest
    await cluster.until_answering("slow:2")
    for name in MEMBERS:
        await cluster.send(name, rollback=api.UpdateServiceRequest.ROLLBACK_PREVIOUS)
    await cluster.until_answering("slow:1")
    assert cluster.fewest == fewest


@story
async def test_each_new_leader_keeps_the_budget(cluster):
    await cluster.create()
    cluster.swarm.stop_leader()
    await cluster.deploy("slow:2")
    cluster.swarm.start_leader()
    for _ in range(3):
        await asyncio.sleep(7)
        cluster.swarm.stop_leader()
        cluster.swarm.start_leader()
    await cluster.until_answering("slow:2")
    assert cluster.fewest == 2
    assert len(cluster.swarm.store.tasks) == 6, "two members took a turn in one commit"


@pytest.mark.parametrize(("other", "waits"), [({}, True), ({"stack": "other"}, False), ({"quorum": "other"}, False)])
@story
async def test_a_stopped_member_holds_up_only_its_own_quorum_until_it_is_removed(cluster, other, waits):
    await cluster.create("a")
    await cluster.create("b", **other)
    await cluster.edit("b", stopped=True)
    await asyncio.sleep(2)
    await cluster.deploy("slow:2", "a")
    await asyncio.sleep(20)
    assert cluster.answering("image") == ["slow:1" if waits else "slow:2"]
    assert ("b, which is stopped (to go on: flota service start b)" in cluster.causes) == waits
    await cluster.swarm.control.RemoveService(api.RemoveServiceRequest(service_id="b"), None)
    await cluster.until_answering("slow:2", 1)


@story
async def test_a_version_that_fails_within_the_monitor_time_reaches_one_member(cluster):
    await cluster.create(update={"parallelism": 1, "monitor": {"seconds": 20}})
    await cluster.deploy("crashes-later:2")
    await asyncio.sleep(70)
    assert cluster.answering("image").count("slow:1") == 2
    assert "whose update has failed" in cluster.causes
    await cluster.deploy("slow:3")
    await cluster.until_answering("slow:3")
    assert cluster.fewest == 2


@pytest.mark.parametrize("first", ["needs-peer:1", "never-listens:1", "crashes:1"])
@story
async def test_members_that_need_each_other_start_in_a_first_deploy_and_in_a_fix(cluster, first):
    await cluster.create(image=first)
    await cluster.deploy("needs-peer:1")
    await cluster.until_answering("needs-peer:1")


@pytest.mark.parametrize(("quorum", "image"), [("db", "slow:1"), ("", "slow:2")], ids=["cluster", "log shipper"])
@story
async def test_only_a_global_quorum_waits_for_a_node_that_is_down(cluster, quorum, image):
    await cluster.create("a", quorum=quorum, **{"global": {}})
    cluster.swarm.spawn(cluster.operator.power_off("n3", 140))
    await asyncio.sleep(100)
    await cluster.deploy("slow:2", "a")
    await asyncio.sleep(35)
    assert cluster.answering("image") == [image] * 2
    assert ("task a.n3" in cluster.causes) == bool(quorum)
    await cluster.until_answering("slow:2")
    assert cluster.fewest == (2 if quorum else 1)


@story
async def test_a_drained_global_member_counts_until_a_constraint_excludes_its_node(cluster):
    await cluster.create("a", **{"global": {}})
    await cluster.operator.drain("n3")
    await cluster.operator.drain("n2")
    assert cluster.answering("node") == ["n1", "n2"]
    assert "task a.n3, which is on a drained or paused node" in cluster.causes
    await cluster.edit("a", task={"placement": {"constraints": ["node.hostname!=n3"]}})
    await cluster.until_answering("slow:1", 1)


@pytest.mark.parametrize(("quorum", "fewest"), [("db", 2), ("", 1)])
@story
async def test_drains_move_one_member_at_a_time_and_a_rebalance_separates_them(cluster, quorum, fewest):
    await cluster.create(quorum=quorum, volume=False)
    await asyncio.gather(*map(cluster.operator.drain, ("n1", "n2")))
    await cluster.until_answering("slow:1")
    await asyncio.gather(*map(cluster.operator.activate, ("n1", "n2")))
    await asyncio.sleep(10)
    await cluster.operator.rebalance()
    await asyncio.sleep(40)
    assert cluster.answering("node") == (["n1", "n2", "n3"] if quorum else ["n3"] * 3)
    assert cluster.fewest == fewest


@pytest.mark.parametrize(("quorum", "nodes"), [("db", 3), ("", 2)])
@story
async def test_members_are_placed_apart_despite_the_load(cluster, quorum, nodes):
    await cluster.create(["load"], "never-listens:1", quorum="", node="n1", volume=False, replicated={"replicas": 3})
    await cluster.create(quorum=quorum)
    assert len(set(cluster.answering("node"))) == nodes


@pytest.mark.parametrize(("quorum", "nodes"), [("db", 3), ("", 1)])
@story
async def test_members_are_placed_apart_despite_binpack(cluster, quorum, nodes):
    task = {
        "placement": {"strategy": "PLACEMENT_STRATEGY_BINPACK"},
        "resources": {"reservations": {"nano_cpus": 10**7}},
    }
    await cluster.create(quorum=quorum, task=task)
    assert len(set(cluster.answering("node"))) == nodes
    assert {task.in_quorum for task in cluster.swarm.store.tasks} == {bool(quorum)}


@pytest.mark.parametrize(("mode", "warns"), [("replicated_job", True), ("replicated", False)])
@story
async def test_a_job_is_warned_that_it_is_no_member(cluster, mode, warns):
    spec = ServiceSpec(annotations={"name": "a"}, quorum="db", task={"container": {"image": "slow:1"}}, **{mode: {}})
    response = await cluster.swarm.control.CreateService(api.CreateServiceRequest(spec=spec), None)
    assert ("quorum db is ignored" in str(response)) == warns


@pytest.mark.parametrize("fields", [{}, {"volume": False}, {"names": "a", "global": {}}], ids=str)
@story
async def test_a_rolling_reboot_keeps_a_majority_and_the_spread(cluster, fields):
    await cluster.create(**fields)
    await cluster.operator.reboot("n1", "n2", "n3")
    assert {node.reboot.phase for node in cluster.swarm.store.nodes} == {NodeReboot.PHASE_DONE}
    assert (cluster.fewest, cluster.answering("node")) == (2, ["n1", "n2", "n3"])


@pytest.mark.parametrize(("quorum", "third", "fewest"), [("db", "n2", 3), ("", "n2", 1), ("db", "n1", 0)])
@story
async def test_a_node_with_two_members_is_not_rebooted_unless_it_has_all(cluster, quorum, third, fewest):
    await cluster.create("ab", quorum=quorum, node="n1")
    await cluster.create("c", quorum=quorum, node=third)
    await cluster.operator.reboot("n1")
    assert cluster.fewest == fewest


@pytest.mark.parametrize(("hostname", "holds"), [("a", [False, True, True, False]), ("other", [])])
@story
async def test_a_task_with_its_services_name_refuses_no_waiting_connection(cluster, hostname, holds):
    with patch.object(ProgramKernel, "hold_closed_ports") as hold:
        await cluster.create("a", task={"container": {"hostname": hostname}, "networks": [{"target": "flota"}]})
        with patch.object(ProgramKernel, "holds_connections", return_value=True):
            await cluster.deploy("slow:2", "a")
            await asyncio.sleep(20)
    # The first task is released before its launch. Its replacement is held from its preparation until it is healthy.
    assert [call.args[1] for call in hold.mock_calls][1:] == holds
