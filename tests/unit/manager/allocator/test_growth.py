"""A full network gets more subnets, unless the user specified its subnets."""

import asyncio
from collections.abc import Callable

import pytest

from flota.manager.allocator.loop import Allocator
from flota.manager.store import LocalProposer, Store, Transaction
from flota.v1.objects_pb2 import Network, Service, Task
from flota.v1.types_pb2 import IpamConfig, TaskState
from tests.present_release import new_cluster
from tests.simulation.virtual_time import VirtualClock, run
from tests.unit.manager.allocator.networks import network

NEW, PENDING = TaskState.TASK_STATE_NEW, TaskState.TASK_STATE_PENDING


def web(replicas: int, target: str = "app") -> Callable[[Transaction], None]:
    """Return a transaction that creates a service with a virtual IP, and its new tasks."""

    def create(tx: Transaction) -> None:
        service = Service(id="web")
        service.spec.annotations.name = "web"
        service.spec.task.networks.add(target=target)
        tx.create(service)
        for number in range(replicas):
            task = Task(id=f"t{number}", service_id="web", slot=number + 1)
            task.spec.networks.add(target=target)
            task.status.state = NEW
            tx.create(task)

    return create


def outcome(
    replicas: int, app: Network, pool: str = "10.20.0.0/16", length: int = 29, services: int = 0
) -> tuple[Store, list[Task]]:
    """Run the allocator until it is idle. Return the store and the tasks of the service `web`.

    `services` is the number of additional services, which have no tasks.
    """

    async def story() -> tuple[Store, list[Task]]:
        store = Store()
        LocalProposer(store)
        allocator = Allocator(store, VirtualClock())

        def create(tx: Transaction) -> None:
            tx.create(new_cluster("c", address_pools=[pool], subnet_length=length))
            tx.create(app)

            for number in range(services):
                other = Service(id=f"s{number}")
                other.spec.annotations.name = other.id
                other.spec.task.networks.add(target=app.id)
                tx.create(other)

        await store.update(create)
        working = asyncio.create_task(allocator.run())
        await asyncio.sleep(1)
        await store.update(web(replicas, app.id))
        await asyncio.sleep(30)
        working.cancel()
        return store, sorted(store.tasks, key=lambda task: task.slot)

    return run(story())


def test_a_full_network_doubles_in_size() -> None:
    store, tasks = outcome(100, network("app"))
    assert {task.status.state for task in tasks} == {PENDING}
    addresses = {address for task in tasks for address in task.networks[0].addresses}
    assert len(addresses) == 100
    [app] = store.networks
    # The gateway and the service's virtual IP also take addresses.
    assert [config.subnet.partition("/")[2] for config in app.ipam] == ["29", "29", "28", "27", "26"]
    assert all(config.gateway for config in app.ipam)


def test_a_network_also_grows_for_virtual_ips() -> None:
    store, tasks = outcome(3, network("app"), services=40)
    virtual = {service.endpoint.virtual_ips[0].address for service in store.services}
    assert len(virtual) == 41
    assert {task.status.state for task in tasks} == {PENDING}
    assert not virtual & {task.networks[0].addresses[0] for task in tasks}


@pytest.mark.parametrize(
    "asked", [IpamConfig(subnet="10.9.0.0/29"), IpamConfig(subnet="10.9.0.0/24", range="10.9.0.0/29")]
)
def test_a_network_with_user_specified_subnets_does_not_grow(asked: IpamConfig) -> None:
    app = network("app")
    app.spec.ipam.append(asked)
    store, tasks = outcome(10, app)
    waiting = [task for task in tasks if task.status.state == NEW]
    assert len(store.networks.get("app").ipam) == 1
    assert 3 <= len(waiting) <= 6
    assert all("no free address in" in task.status.error for task in waiting)


def test_tasks_report_an_exhausted_pool() -> None:
    store, tasks = outcome(20, network("app"), pool="10.20.0.0/28")
    assert [config.subnet for config in store.networks.get("app").ipam] == ["10.20.0.0/29", "10.20.0.8/29"]
    [reason] = {task.status.error for task in tasks if task.status.state == NEW}
    assert reason == (
        "no free address in 10.20.0.8/29 of network app (all 6 are in use); "
        "no free subnet of length /29 in 10.20.0.0/28"
    )


def test_the_first_ingress_network_grows_too() -> None:
    ingress = network("ingress", ingress=True)
    ingress.spec.ipam.append(IpamConfig(subnet="10.0.0.0/24"))
    store, tasks = outcome(300, ingress, pool="10.0.0.0/8", length=24)
    assert {task.status.state for task in tasks} == {PENDING}
    assert [config.subnet for config in store.networks.get("ingress").ipam] == ["10.0.0.0/24", "10.0.1.0/24"]
