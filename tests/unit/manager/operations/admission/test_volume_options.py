"""Changes to a volume's driver options are refused if no node would accept them."""

import pytest

from flota.manager.operations.admission.volumes import check_volume_options
from flota.manager.store import Store
from flota.rpc.errors import FlotaError
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Driver, Mount
from tests.simulation.virtual_time import VirtualClock

NFS = {"type": "nfs", "device": ":/export"}


def spec(options: dict[str, str]) -> ServiceSpec:
    made = ServiceSpec()
    made.task.container.mounts.add(type=Mount.TYPE_VOLUME, source="data", volume_driver=Driver(options=options))
    return made


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        (NFS, NFS | {"o": "addr=10.0.0.9"}, ""),
        ({}, NFS, "data of its own"),
        (NFS, {}, "an empty directory"),
        (NFS, NFS | {"size": "1"}, "unknown driver option"),
    ],
)
async def test_only_compatible_changes_of_driver_options_are_accepted(
    old: dict[str, str], new: dict[str, str], why: str
) -> None:
    tx, node = Store(VirtualClock()).trial(), Node(id="n1")
    node.description.volumes.add(name="data", driver="local", options=old)
    tx.create(node)
    tx.create(Task(id="t1", service_id="s1", node_id="n1"))
    stored = Service(id="s1", spec=spec(old))
    if not why:
        check_volume_options(tx, spec(new), stored)
        return
    with pytest.raises(FlotaError, match=why):
        check_volume_options(tx, spec(new), stored)
