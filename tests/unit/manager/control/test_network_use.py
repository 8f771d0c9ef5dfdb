"""Address usage and capacity of networks."""

import pytest

from flota.manager.operations.networks.address_capacity import capacity, too_small, use_of
from flota.manager.store import LocalProposer, Store, Transaction
from flota.specs.features import LEVEL
from flota.v1.objects_pb2 import Cluster, Network, Service, Task
from flota.v1.types_pb2 import IpamConfig, TaskState


@pytest.mark.parametrize(
    ("config", "addresses"),
    [
        (IpamConfig(subnet="10.1.2.0/24", gateway="10.1.2.1"), 253),
        (IpamConfig(subnet="10.1.2.0/24", gateway="10.1.2.1", range="10.1.2.128/25"), 127),
        (IpamConfig(subnet="10.1.2.0/24", gateway="10.1.2.1", reserved={"router": "10.1.2.9"}), 252),
        (IpamConfig(subnet="10.1.2.0/29", gateway="10.1.2.1"), 5),
    ],
)
def test_capacity_counts_the_assignable_addresses(config: IpamConfig, addresses: int) -> None:
    assert capacity(config) == addresses


async def test_usage_counts_virtual_ips_and_the_addresses_of_unfinished_tasks() -> None:
    store = Store()
    LocalProposer(store)
    network = Network(id="n1", ipam=[IpamConfig(subnet="10.1.2.0/29", gateway="10.1.2.1")])
    service = Service(id="web")
    service.spec.annotations.name = "web"
    service.endpoint.virtual_ips.add(network_id="n1", address="10.1.2.2/29")
    tasks = [Task(id=f"t{number}", service_id="web") for number in range(3)]
    for number, task in enumerate(tasks):
        task.networks.add(network_id="n1", addresses=[f"10.1.2.{3 + number}/29"])
        task.status.state = TaskState.TASK_STATE_RUNNING
    tasks[2].status.state = TaskState.TASK_STATE_FAILED

    def create(tx: Transaction) -> None:
        for one in (network, service, *tasks):
            tx.create(one)

    await store.update(create)
    use = use_of(store, network)
    assert (use.used, use.size, use.services, use.tasks) == (3, 5, 1, 2)


async def test_a_network_with_too_few_addresses_for_a_service_causes_a_warning() -> None:
    store = Store()
    LocalProposer(store)
    subnet = IpamConfig(subnet="10.1.2.0/29", gateway="10.1.2.1")
    app, mesh = Network(id="n1", ipam=[subnet]), Network(id="n2", ipam=[subnet])
    app.spec.annotations.name, mesh.spec.annotations.name, mesh.spec.ingress = "app", "mesh", True
    for one in (app, mesh):
        one.spec.ipam.append(subnet)
    service = Service(id="web")
    service.spec.task.networks.add(target="n1")
    service.spec.replicated.replicas = 4
    service.endpoint.virtual_ips.add(network_id="n1", address="10.1.2.2/29")
    task = Task(id="t1", service_id="web")
    task.networks.add(network_id="n1", addresses=["10.1.2.3/29"])

    def create(tx: Transaction) -> None:
        for one in (app, mesh, service, task):
            tx.create(one)

    await store.update(create)
    assert list(too_small(store, service, {})) == [], "four tasks and a virtual address are five"
    service.spec.replicated.replicas = 5
    app_is_small = (
        "network app has 5 of 5 addresses for this service, which needs 6: the rest of its tasks will wait for one"
    )
    assert list(too_small(store, service, {})) == [app_is_small]
    service.spec.endpoint.ports.add(target_port=80)
    assert list(too_small(store, service, {})) == [app_is_small], "tasks alone are on the ingress network"
    service.spec.replicated.replicas = 6
    assert [warning.split()[1] for warning in too_small(store, service, {})] == ["app", "mesh"]
    other = Task(id="t2", service_id="other")
    other.networks.add(network_id="n2", addresses=["10.1.2.3/29"])
    await store.update(lambda tx: tx.create(other))
    assert "mesh has 4 of 5" in list(too_small(store, service, {}))[1]
    service.spec.stopped = True
    assert list(too_small(store, service, {})) == []


async def test_the_services_of_a_change_share_the_count_of_each_network() -> None:
    store = Store()
    LocalProposer(store)
    small, large = (Network(id=f"n{bits}", spec={"ipam": [{"subnet": f"10.1.2.0/{bits}"}]}) for bits in (29, 24))
    small.spec.annotations.name, large.spec.annotations.name = "small", "large"
    await store.update(lambda tx: (tx.create(small), tx.create(large)))
    counted, warned = {}, []
    for network, replicas in ((small, 4), (large, 5), (small, 5), (large, 300)):
        service = Service(spec={"task": {"networks": [{"target": network.id}]}, "replicated": {"replicas": replicas}})
        warned.append([warning.split()[1] for warning in too_small(store, service, counted)])
    assert warned == [[], [], ["small"], ["large"]]


async def test_a_growing_network_causes_a_warning_only_beyond_its_maximum_size() -> None:
    store = Store()
    LocalProposer(store)
    app = Network(id="n1", ipam=[IpamConfig(subnet="10.1.2.0/29", gateway="10.1.2.1")])
    app.spec.annotations.name = "app"
    await store.update(lambda tx: (tx.create(Cluster(id="c", feature_level=LEVEL)), tx.create(app)))
    service = Service(id="web")
    service.spec.task.networks.add(target="n1")
    service.spec.replicated.replicas = 5000
    assert list(too_small(store, service, {})) == []
    service.spec.replicated.replicas = 70000
    [warning] = too_small(store, service, {})
    assert warning.startswith("network app has 65,536 of 65,536 addresses for this service, which needs 70,001")
