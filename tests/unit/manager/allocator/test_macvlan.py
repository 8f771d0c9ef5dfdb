"""Networks in the nodes' own LAN: addresses from its range, no VXLAN, no virtual addresses."""

from flota.manager.allocator.state import Allocation
from flota.manager.dispatcher.networks.peers import services_of
from flota.manager.store import LocalProposer, Store, Transaction
from flota.v1.objects_pb2 import Network, Service, Task
from flota.v1.types_pb2 import PortConfig


def lan() -> Network:
    made = Network(id="lan")
    made.spec.annotations.name = "lan"
    made.spec.driver.name = "macvlan"
    made.spec.driver.options["parent"] = "eth0"
    made.spec.ipam.add(subnet="192.168.1.0/24", gateway="192.168.1.1", range="192.168.1.64/27")
    return made


async def allocation(*networks: Network) -> tuple[Allocation, list[Network]]:
    store = Store()
    LocalProposer(store)

    def create(tx: Transaction) -> None:
        for one in networks:
            tx.create(one)

    await store.update(create)
    made = Allocation(store)
    return made, [given for one in networks if (given := made.allocate_network(one))]


async def test_tasks_get_lan_addresses_and_their_service_gets_no_virtual_ip() -> None:
    made, [network] = await allocation(lan())
    assert network.vni == 0
    later, nothing = await allocation(network)
    assert nothing == [], "another leader takes it as it is"
    service = Service(id="web")
    service.spec.task.networks.add(target="lan", aliases=["www"])
    for one in (made, later):
        given = one.allocate_service(service)
        assert given is not None
        assert not given.endpoint.virtual_ips
        task = Task(id="t1", service_id="web")
        task.spec.networks.add(target="lan")
        [attachment] = one.allocate_task(task, given, 0.0).networks
        assert attachment.addresses == ["192.168.1.64/24"]
        [told] = services_of(given, "")
        assert (told.network_id, told.virtual_ip, list(told.aliases)) == ("lan", "", ["www"]), "DNS has its name"


async def test_a_service_gets_its_requested_address() -> None:
    made, _ = await allocation(lan())
    service = Service(id="web")
    service.spec.replicated.replicas = 1
    service.spec.task.networks.add(target="lan", addresses=["192.168.1.200"])
    given = made.allocate_service(service)
    assert given is not None
    assert [list(one.addresses) for one in given.slot_addresses] == [["192.168.1.200/24"]]


async def test_a_macvlan_task_with_published_ports_joins_the_ingress_network() -> None:
    ingress = Network(id="ingress")
    ingress.spec.ingress = True
    made, _ = await allocation(lan(), ingress)
    task = Task(id="t1")
    task.spec.networks.add(target="lan")
    task.endpoint.spec.ports.add(target_port=80, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    assert [one.network_id for one in made.allocate_task(task, None, 0.0).networks] == ["lan", "ingress"]
