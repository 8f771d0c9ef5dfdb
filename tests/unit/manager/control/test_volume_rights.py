"""Which volumes an operator of a stack may create and prune."""

import pytest

from flota.manager.volumes.commands.node_calls import VolumeCalls
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import PermissionDenied
from flota.specs.ownership import STACK
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.volumes_pb2 import CreateNodeVolumeRequest, PruneNodeVolumesRequest
from flota.worker.volumes import calls
from flota.worker.volumes.store import Volumes
from tests.unit.manager.control.users import OPERATOR

SHOP_OPERATOR = Caller(Kind.CALLER_USER, user="ben", serial="1", user_role=OPERATOR, stacks=frozenset(["shop"]))


class Worker(calls.VolumeCalls):
    """A worker's volumes, which the manager calls without a network."""

    async def ask(self, node_id, method, request, response_type):
        return await getattr(self, method.rpartition("/")[2])(request, None)


@pytest.fixture
def worker(tmp_path) -> Worker:
    worker = Worker()
    worker.volumes = Volumes(tmp_path / "volumes")
    return worker


@pytest.mark.parametrize(
    ("volume", "why"),
    [({"driver": {"options": {"type": "tmpfs"}}}, "driver options"), ({"labels": {STACK: "blog"}}, "blog")],
)
async def test_an_operator_creates_no_volume_with_driver_options_or_for_another_stack(swarm, worker, volume, why):
    set_caller(SHOP_OPERATOR)
    request = CreateNodeVolumeRequest(node_id="w1", request={"name": "shop_data", **volume})
    with pytest.raises(PermissionDenied, match=why):
        await VolumeCalls(swarm.store, worker).CreateVolume(request, None)


async def test_an_operator_prunes_only_the_volumes_of_their_stacks(swarm, worker):
    manager = VolumeCalls(swarm.store, worker)
    set_caller(Caller(Kind.CALLER_LOCAL))
    for stack in ("shop", "blog"):
        volume = {"name": f"{stack}_data", "labels": {STACK: stack}}
        await manager.CreateVolume(CreateNodeVolumeRequest(node_id="w1", request=volume), None)
    set_caller(SHOP_OPERATOR)
    await manager.PruneVolumes(PruneNodeVolumesRequest(node_id="w1", request={"all": True}), None)
    assert [volume.name for volume in worker.volumes.all()] == ["blog_data"]
