"""New tasks get their addresses and node in the transaction that creates them, where possible."""

import asyncio
from collections import Counter
from collections.abc import Iterable
from random import Random

from flota.manager.clocks.clock import SystemClock
from flota.manager.leader.leader_loops import leader_loops
from flota.manager.store import LocalProposer, Store, Transaction
from flota.manager.store.schema import StoreObject
from flota.rpc.errors import Unavailable
from flota.v1.objects_pb2 import Network, Node, Service, Task
from flota.v1.store_pb2 import StoreAction, StoreTransaction
from flota.v1.types_pb2 import NodeState, TaskState
from tests.present_release import new_cluster

ASSIGNED, PENDING = TaskState.TASK_STATE_ASSIGNED, TaskState.TASK_STATE_PENDING
CPU = 1_000_000_000
# Event loop iterations that the leader's loops need to read an empty store.
_ROUNDS = 20


class Flapping(LocalProposer):
    """Loses the first transactions that create tasks."""

    def __init__(self, store: Store, losses: int) -> None:
        super().__init__(store)
        self._losses = losses

    async def propose(self, data: bytes) -> object:
        actions = StoreTransaction.FromString(data).actions
        creates = any(one.kind == StoreAction.KIND_CREATE and one.object.HasField("task") for one in actions)
        if self._losses and creates:
            self._losses -= 1
            raise Unavailable("lost")
        return await super().propose(data)


def node(name: str, cpus: int = 8) -> Node:
    made = Node(id=name)
    made.status.state = NodeState.NODE_STATE_READY
    made.description.resources.nano_cpus = cpus * CPU
    return made


def service(replicas: int, cpus: int = 0) -> Service:
    made = Service(id="web")
    made.spec.annotations.name = "web"
    made.spec.replicated.replicas = replicas
    made.spec.task.networks.add(target="back")
    made.spec.task.resources.reservations.nano_cpus = cpus * CPU
    return made


async def first_events(things: Iterable[StoreObject], tasks: int, losses: int = 0) -> tuple[Store, list[Task]]:
    """Run the leader's loops on a cluster with `things`. Returns the store and the tasks as first created."""
    store = Store()
    Flapping(store, losses)
    network = Network(id="back")
    network.spec.annotations.name = "back"

    def create(tx: Transaction) -> None:
        for thing in (new_cluster("c1"), network, *things):
            tx.create(thing)

    running = [asyncio.create_task(loop.run()) for loop in leader_loops(store, SystemClock(), Random(1))]
    created: list[Task] = []
    for _ in range(_ROUNDS):
        await asyncio.sleep(0)
    try:
        with store.watch("task") as changes:
            await store.update(create)
            async with asyncio.timeout(60):
                while len(created) < tasks:
                    created += [one.object for one in await changes.next() if one.kind == StoreAction.KIND_CREATE]
    finally:
        for work in running:
            work.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    return store, created


async def test_a_new_service_takes_one_transaction_for_its_endpoint_and_one_for_its_tasks() -> None:
    store, created = await first_events([node("n1"), node("n2"), service(replicas=6)], tasks=6)
    assert [task.status.state for task in created] == [ASSIGNED] * 6
    assert Counter(task.node_id for task in created) == {"n1": 3, "n2": 3}
    addresses = {task.networks[0].addresses[0] for task in created}
    assert len(addresses) == 6
    assert store.index == 3


async def test_a_task_that_fits_on_no_node_is_created_as_pending() -> None:
    _, created = await first_events([node("n1", cpus=2), service(replicas=3, cpus=1)], tasks=3)
    assert Counter(task.status.state for task in created) == {ASSIGNED: 2, PENDING: 1}
    assert [bool(task.node_id) for task in created] == [task.status.state == ASSIGNED for task in created]


async def test_a_failed_commit_leaks_neither_resources_nor_addresses() -> None:
    _, created = await first_events([node("n1", cpus=2), service(replicas=2, cpus=1)], tasks=2, losses=2)
    assert [task.status.state for task in created] == [ASSIGNED] * 2
    assert len({task.networks[0].addresses[0] for task in created}) == 2
