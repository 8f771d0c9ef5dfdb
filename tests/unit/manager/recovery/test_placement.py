"""Where a recovery puts volumes and tasks."""

import copy

import pytest

from flota.rpc.errors import FailedPrecondition
from flota.v1.backups_pb2 import PlanRecoveryRequest
from tests.unit.manager.recovery.swarm import in_virtual_time
from tests.unit.manager.volumes.objects import changed

GB = 1 << 30
LARGE = {"replicated": {"replicas": 1}, "task": {"resources": {"reservations": {"memory_bytes": 10 * GB}}}}


async def lose(swarm, *volumes):
    """Lose the swarm. Each new node has room for one large task."""
    await swarm.give("w1", *volumes)
    await swarm.lose(volumes)
    for node in map(copy.deepcopy, list(swarm.store.nodes)):
        node.description.resources.memory_bytes = 16 * GB
        await swarm.put(node)


@in_virtual_time
async def test_volumes_are_restored_on_nodes_with_capacity_for_their_tasks(swarm):
    for name in "abc":
        await swarm.create(name, f"source=v{name}", **LARGE)
    await lose(swarm, "va", "vb", "vc")
    await swarm.replace(w1="n2")
    async with swarm.leading():
        await swarm.restore(0)
        await swarm.restore(1)
        with pytest.raises(FailedPrecondition, match="insufficient resources on 2 nodes"):
            await swarm.restore(2)
        await swarm.start()
        assert [swarm.places(name) for name in "abc"] == [[(1, "n2")], [(1, "n1")], []]


@in_virtual_time
async def test_volume_placement_leaves_capacity_for_a_task_constrained_to_one_node(swarm):
    await swarm.create("db", "source=data", **LARGE)
    await swarm.create("web", constraints=["node.hostname==w1"], **LARGE)
    await lose(swarm, "data")
    await swarm.replace(w1="n2")
    async with swarm.leading():
        await swarm.restore(0)
        await swarm.start()
        assert (swarm.places("db"), swarm.places("web")) == ([(1, "n1")], [(1, "n2")])


@in_virtual_time
async def test_the_volumes_of_slots_obey_the_limit_of_replicas_per_node(swarm):
    fields = {"replicated": {"replicas": 2}, "task": {"placement": {"max_replicas": 1}}}
    await swarm.create("db", "source=data-{{.Task.Slot}}", **fields)
    await lose(swarm, "data-1", "data-2")
    async with swarm.leading():
        await swarm.restore(0)
        await swarm.restore(1)
        await swarm.start()
        assert sorted(node for _, node in swarm.places("db")) == ["n1", "n2"]


@in_virtual_time
async def test_all_replicas_that_share_a_volume_start_with_its_data(swarm):
    await recover_replicas(swarm, ["uploads"])


@in_virtual_time
async def test_all_replicas_of_an_earlier_release_start_with_their_volumes_data(swarm):
    await recover_replicas(swarm, [])


async def recover_replicas(swarm, shared_volumes):
    await swarm.create("web", "source=uploads")
    web = swarm.store.services.by_name("web")
    await swarm.put(changed(web, spec__replicated__replicas=3, shared_volumes=shared_volumes))
    await lose(swarm, "uploads")
    await swarm.replace(w1="n2")
    async with swarm.leading():
        await swarm.restore(0)
        await swarm.start()
        assert [node for _, node in swarm.places("web")] == ["n2"] * 3


@in_virtual_time
async def test_a_drill_ignores_constraints_and_reservations_only_on_one_machine(swarm):
    await swarm.give("w1", "data")
    await swarm.create("db", "source=data", constraints=["node.labels.disk==ssd", "node.hostname!=x"], **LARGE)
    await swarm.lose(["data"], drill=True)
    joined = PlanRecoveryRequest(nodes_joined=True)
    assert (await swarm.calls.PlanRecovery(joined, None)).ignored == []
    await swarm.store.update(lambda tx: tx.remove(swarm.node("n2")))
    for _ in range(2):
        assert (await swarm.calls.PlanRecovery(joined, None)).ignored == [
            "the constraint node.labels.disk==ssd of service db",
            "the resource reservations of service db",
        ]
    async with swarm.leading():
        await swarm.restore(0)
        await swarm.start()
        assert swarm.places("db") == [(1, "n1")]
