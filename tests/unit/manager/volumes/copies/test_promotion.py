"""The conditions under which a copy may replace a volume's lost home."""

import copy

import pytest

from flota.manager.clocks.clock import timestamp
from flota.manager.volumes.copies import plan, promotion
from flota.rpc.errors import FailedPrecondition
from tests.unit.manager.volumes.swarm import DOWN, NOW, READY, Volumes


async def lost(mount: str = "copies=3,lease=20s,on-loss=copy") -> Volumes:
    swarm = await Volumes().fill(mount)
    await swarm.set_state("a", DOWN)
    return swarm


def group(swarm: Volumes) -> plan.Group:
    [only] = plan.groups(swarm.store.services, swarm.store)
    return only


def choose(swarm: Volumes, node: str = "") -> promotion.Promotion:
    return promotion.choose([swarm.home], swarm.store, node)


async def test_a_copy_is_not_promoted_while_the_home_has_the_volume():
    swarm = await lost()
    await swarm.set_state("a", READY)
    with pytest.raises(FailedPrecondition, match="is not lost"):
        choose(swarm)


async def test_a_copy_is_not_promoted_while_a_writer_holds_its_lease():
    swarm = await lost()
    await swarm.add_task("a", holds_lease=True)
    with pytest.raises(FailedPrecondition, match="still has its lease on a"):
        choose(swarm)


async def test_a_copy_is_not_promoted_while_a_writer_runs_on_a_home_that_lost_its_disk():
    swarm = await Volumes().fill("copies=3")
    await swarm.add_task("a")
    node = copy.deepcopy(swarm.store.nodes.get("a"))
    node.description.ClearField("volumes")
    await swarm.change(node)
    with pytest.raises(FailedPrecondition, match="still uses volume data on a"):
        choose(swarm)


async def test_an_older_copy_is_promoted_only_if_the_user_names_its_node():
    swarm = await lost()
    await swarm.set_state("b", DOWN)
    with pytest.raises(FailedPrecondition, match="--node chooses among b, c"):
        choose(swarm)
    assert choose(swarm, "c").copy.serial == 7


@pytest.mark.parametrize(("mount", "expected"), [("copies=3,lease=20s,on-loss=copy", True), ("copies=3", False)])
async def test_automatic_promotion_needs_on_loss_copy(mount, expected):
    swarm = await lost(mount)
    await swarm.add_task("")
    assert promotion.is_awaited(group(swarm), swarm.store, NOW) is expected


async def test_automatic_promotion_waits_for_a_node_that_reboots():
    swarm = await lost()
    await swarm.add_task("")
    await swarm.set_state("a", DOWN, replace_after=timestamp(NOW + 60))
    assert not promotion.is_awaited(group(swarm), swarm.store, NOW + 59)
    assert promotion.is_awaited(group(swarm), swarm.store, NOW + 60)


async def test_automatic_promotion_refuses_a_copy_that_was_old_when_the_home_was_lost():
    swarm = await lost("copies=3,every=30s,lease=20s,on-loss=copy")
    assert promotion.choose_unattended(group(swarm), swarm.store, NOW + 3600).copy.node_id == "b"
    await swarm.set_state("a", DOWN, since=timestamp(NOW + 591))
    with pytest.raises(FailedPrecondition, match="more than 600 s old"):
        promotion.choose_unattended(group(swarm), swarm.store, NOW + 3600)


async def test_a_promotion_is_not_committed_after_the_epoch_has_changed():
    swarm = await lost()
    chosen = choose(swarm)
    await swarm.change(swarm.home, epoch=2)
    with pytest.raises(FailedPrecondition, match="has changed meanwhile"):
        await swarm.store.update(lambda tx: promotion.promote(tx, chosen, False, NOW))


async def test_an_automatic_promotion_is_aborted_if_the_home_gets_a_writer():
    swarm = await lost()
    chosen = choose(swarm)
    await swarm.add_task("a")
    with pytest.raises(FailedPrecondition, match="was back meanwhile"):
        await swarm.store.update(lambda tx: promotion.promote(tx, chosen, True, NOW))
