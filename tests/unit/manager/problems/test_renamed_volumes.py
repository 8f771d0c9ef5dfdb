"""A renamed host gives a templated volume another name."""

import pytest

from flota.manager.store import LocalProposer, Store
from flota.specs.services.task_templates import NodeFacts, example_task
from flota.specs.volumes.swaps import node_volume_names
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import Mount
from flota.worker.tasks.template import expanded
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found


@pytest.mark.parametrize(
    ("hostname", "is_empty", "read_only", "count"),
    [("new", False, False, 1), ("old", False, False, 0), ("new", True, False, 0), ("new", False, True, 0)],
)
@on_virtual_time
async def test_only_a_volume_with_written_data_is_reported(hostname, is_empty, read_only, count):
    service, node = Service(id="s1"), Node(id="n1")
    service.spec.annotations.name = "db"
    service.spec.replicated.replicas = 1
    mounts = service.spec.task.container.mounts
    mounts.add(type=Mount.TYPE_VOLUME, source="v-{{.Node.Hostname}}", target="/data", read_only=read_only)
    task = example_task(service, 1, node.id)
    task.id = "t1"
    as_started = expanded(task, NodeFacts(node.id, "old", node.description.platform, {}))
    task.status.container.node_volume_names.update(node_volume_names(task, as_started))
    node.description.hostname = hostname
    node.description.volumes.add(name="v-old", is_empty=is_empty)
    store = Store()
    LocalProposer(store)
    await store.update(lambda tx: [tx.create(thing) for thing in (service, node, task)])
    texts = [problem.text for problem in await found(store, 0.0, "volume-name-changed")]
    assert texts == ["new tasks of service db on new get the volume v-new, without the data of volume v-old"] * count
