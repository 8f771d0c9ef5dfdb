"""Which volumes have a single writer, and the `on-loss` option for when their data is unavailable."""

import pytest

from flota.specs.errors import BadValue
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.writers import awaited_volume, is_made_to_stop_first
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ClusterSpec, ServiceSpec
from flota.v1.types_pb2 import OnLoss, UpdateConfig


def service(mount: str, replicas: int = 1) -> ServiceSpec:
    spec = ServiceSpec()
    spec.annotations.name, spec.replicated.replicas = "db", replicas
    spec.update.order = UpdateConfig.ORDER_START_FIRST
    spec.task.container.mounts.append(parse_mount(f"target=/data,{mount}"))
    return spec


@pytest.mark.parametrize(
    ("mount", "replicas", "stops_first", "waits"),
    [
        ("source=data", 1, True, True),
        ("source=data,on-loss=empty", 1, True, False),
        ("source=data", 2, False, False),
        ("source=data,readonly", 1, False, False),
        ("source=data-{{.Task.Slot}}", 3, True, True),
        ("source=data-{{.Task.ID}}", 1, False, False),
        ("source=data,volume-opt=type=nfs,volume-opt=device=:/export", 1, True, True),
        ("source=data,volume-opt=type=tmpfs,volume-opt=device=tmpfs", 1, False, False),
    ],
)
def test_a_single_writer_stops_first_and_waits_for_its_volume(
    mount: str, replicas: int, stops_first: bool, waits: bool
) -> None:
    spec = service(mount, replicas)
    assert is_made_to_stop_first(spec) == stops_first
    assert (awaited_volume(Service(spec=spec), ClusterSpec(volume_on_loss=OnLoss.ON_LOSS_WAIT)) is not None) == waits


@pytest.mark.parametrize("mount", ["source=data,on-loss=copy", "on-loss=wait", "source=db,affinity=node,on-loss=empty"])
def test_on_loss_is_checked(mount: str) -> None:
    with pytest.raises(BadValue, match="on-loss"):
        service(mount)
