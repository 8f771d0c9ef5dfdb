"""Which volumes a service's spec names."""

import pytest

from flota.manager.volumes.placement.users import services_naming
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import Mount

NAMES = {"data", "data2", "db-1", "db-12", "db-n1", "db-old", "w1"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("data", {"data"}),
        ("{{.Service.Name}}-{{.Task.Slot}}", {"db-1", "db-12", "db-n1"}),
        ("{{.Node.Hostname}}", {"w1"}),
        ("{{.Task.ID}}", set()),
        ("", set()),
    ],
)
def test_a_templated_source_matches_every_volume_name_it_can_expand_to(source: str, expected: set[str]) -> None:
    service, node = Service(id="s1"), Node(id="n1")
    node.description.hostname = "w1"
    service.spec.annotations.name = "db"
    service.spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source=source)
    assert services_naming(NAMES, [service], node) == {name: ["db"] for name in expected}
