"""Networks and allocations for the allocator's tests."""

from flota.manager.allocator.state import Allocation
from flota.manager.store import LocalProposer, Store, Transaction
from flota.v1.objects_pb2 import Network

NOW = 1_700_000_000.0


def network(id: str, **spec: bool) -> Network:
    made = Network(id=id)
    made.spec.annotations.name = id
    for name, value in spec.items():
        setattr(made.spec, name, value)
    return made


async def allocation(*networks: Network) -> Allocation:
    store = Store()
    LocalProposer(store)

    def create(tx: Transaction) -> None:
        for one in networks:
            tx.create(one)

    await store.update(create)
    made = Allocation(store)
    for one in networks:
        made.allocate_network(one)
    return made
