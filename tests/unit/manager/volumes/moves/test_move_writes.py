"""The checks inside the transactions that begin a move and change a volume's home."""

import copy

import pytest

from flota.manager.volumes.handover.groups import group_of
from flota.manager.volumes.moves import writes
from flota.rpc.errors import FailedPrecondition
from flota.specs.syntax.mounts import parse_mount
from flota.v1.objects_pb2 import VolumeHome, VolumeMove
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.volumes.swarm import NOW, Volumes


async def begin(swarm: Volumes, group=None, target: str = "b") -> None:
    group, move = group or group_of(swarm.home, swarm.store), VolumeMove(id=f"to-{target}", target_id=target)
    await swarm.store.update(lambda tx: writes.begin(tx, group, move, NOW))


async def stopping() -> Volumes:
    swarm = await Volumes().fill("copies=3")
    await begin(swarm)
    await swarm.change(swarm.home, move={"phase": VolumeMove.PHASE_STOPPING})
    return swarm


async def change_home(swarm: Volumes) -> None:
    await swarm.store.update(lambda tx: writes.change_home(tx, swarm.home.move, NOW))


async def test_a_second_move_of_the_same_volume_is_refused():
    swarm = await stopping()
    with pytest.raises(FailedPrecondition, match="is being moved to b"):
        await begin(swarm, target="c")


async def test_a_move_that_was_planned_for_an_earlier_epoch_is_refused():
    swarm = await Volumes().fill("copies=3")
    planned = group_of(swarm.home, swarm.store)
    await swarm.change(swarm.home, epoch=2)
    with pytest.raises(FailedPrecondition, match="has got another home meanwhile"):
        await begin(swarm, planned)


async def test_the_home_changes_only_after_the_writer_has_stopped():
    swarm = await stopping()
    task = await swarm.add_task("a", desired_state=TaskState.TASK_STATE_SHUTDOWN)
    with pytest.raises(FailedPrecondition, match=r"db\.1 to stop"):
        await change_home(swarm)
    await swarm.change(task, status={"state": TaskState.TASK_STATE_SHUTDOWN})
    await change_home(swarm)
    assert (swarm.home.node_id, swarm.home.epoch) == ("b", 2)


async def test_the_home_does_not_change_if_a_copy_was_promoted_during_the_move():
    swarm = await stopping()
    await swarm.change(swarm.home, node_id="c", epoch=2)
    with pytest.raises(FailedPrecondition, match="has got another home meanwhile"):
        await change_home(swarm)


async def test_the_home_does_not_change_if_the_service_gains_a_second_volume():
    swarm = await stopping()
    await swarm.create(VolumeHome(id="second", name="logs", node_id="a", epoch=1, writers=["db"]))
    service = copy.deepcopy(swarm.store.services.get("db"))
    service.spec.task.container.mounts.append(parse_mount("source=logs,target=/logs"))
    await swarm.change(service)
    with pytest.raises(FailedPrecondition, match="now need volume logs too"):
        await change_home(swarm)
