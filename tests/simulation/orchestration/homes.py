"""Services with local volumes, and the nodes on which they run."""

from flota.manager.control.tasks import shown_with_node
from flota.v1.objects_pb2 import Cluster
from flota.v1.types_pb2 import Mount, NodeAvailability, OnLoss
from tests.simulation.orchestration.faulty_swarm import FaultySwarm

WAIT, EMPTY = OnLoss.ON_LOSS_WAIT, OnLoss.ON_LOSS_EMPTY
DRAIN = NodeAvailability.NODE_AVAILABILITY_DRAIN


async def set_swarm(world: FaultySwarm, *, on_loss=WAIT) -> None:
    def change(tx) -> None:
        cluster = Cluster()
        cluster.CopyFrom(next(iter(tx.clusters)))
        cluster.spec.volume_on_loss = on_loss
        tx.update(cluster)

    await world.store.update(change)


def database(world: FaultySwarm, name: str, source: str = "data", replicas: int = 1, on=None, **mount):
    spec = world.spec(name, replicas, on=on)
    spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source=source, target="/data", **mount)
    return spec


def machines(world: FaultySwarm, service_id: str) -> list:
    return [program.machine for program in world.programs(service_id)]


def errors(world: FaultySwarm, service_id: str) -> str:
    return " ".join(shown_with_node(task, world.store).status.error for task in world.tasks(service_id))
