"""Which duplicates of copies the leader deletes."""

import asyncio

from flota.manager.volumes.copies.duplicates import Duplicates
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.objects_pb2 import VolumeMove
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.volumes.objects import (
    CLOCK,
    DOWN,
    NO_DB,
    NO_HOME,
    NOW,
    STOPPING,
    cases,
    changed,
    copy_on,
    home,
    move,
    node,
    running,
    service,
    store_with,
    volume,
)

FAILED = move(VolumeMove.PHASE_FAILED, size_bytes=100)
DRAIN = changed(FAILED, cause=VolumeMove.CAUSE_DRAIN)
UNFINISHED, COMPLETE = {"serial": 8}, {"serial": MOVE_SERIALS + 1}
ON_B = home(copies=[copy_on("b")], move=FAILED)
COPIED_SINCE = home(copies=[copy_on("c", age=-1)], move=FAILED)


class Nodes:
    def __init__(self, **copy):
        self.copy = {"epoch": 1, "has_duplicate": True} | copy
        self.discarded = []

    async def states(self, node_id, names):
        if node_id == "a":
            return MeasureVolumesResponse(volumes={"data": {"epoch": 1, "serial": 8}})
        return MeasureVolumesResponse(copies={"data": self.copy})

    async def discard_duplicate(self, node_id, name, copy):
        self.discarded.append((node_id, name))
        self.copy["has_duplicate"] = False


@cases(
    failed=(True, UNFINISHED, ON_B),
    no_duplicate=(False, {"has_duplicate": False}, ON_B),
    just_failed=(False, UNFINISHED, changed(ON_B, move__since=NOW + 25)),
    copying=(False, UNFINISHED, home(move=move())),
    stopping=(False, COMPLETE, changed(COPIED_SINCE, move=move(STOPPING))),
    moving_elsewhere=(True, UNFINISHED, home(move=move(target_id="c"))),
    drain_will_retry=(False, UNFINISHED, changed(ON_B, move=DRAIN)),
    drain_is_refused=(True, UNFINISHED, changed(ON_B, move=changed(DRAIN, size_bytes=0))),
    drain_will_overwrite_the_copy=(True, UNFINISHED, home(move=DRAIN)),
    no_home=(True, UNFINISHED, NO_HOME),
    newest_copy=(False, COMPLETE, ON_B),
    copied_since=(True, COMPLETE, COPIED_SINCE),
    blocks_the_next_cycle=(True, COMPLETE, changed(ON_B, copy_trouble="garbled", full_node_ids=["b"])),
    other_holder_by_its_id=(False, COMPLETE, changed(ON_B, copy_trouble="garbled", full_node_ids=["c"])),
    home_is_full=(False, COMPLETE, changed(ON_B, copy_trouble="too little room for a snapshot")),
    no_copies_wanted=(True, COMPLETE, ON_B, NO_DB),
    home_down=(False, COMPLETE, COPIED_SINCE, node("a", "data", state=DOWN)),
    home_lost_it=(False, COMPLETE, COPIED_SINCE, node("a")),
    home_is_older=(False, COMPLETE | {"epoch": 2}, COPIED_SINCE),
    home_forgotten=(False, COMPLETE, NO_HOME),
)
@on_virtual_time
async def test_a_duplicate_is_deleted_once_no_move_or_failover_needs_it(expected, given):
    store = store_with(service("db", "data,copies=2"), node("b", volume("data.copy", is_copy=True)), *given[1:])
    nodes = Nodes(**given[0])
    async with running(Duplicates(store, CLOCK, nodes)):
        await asyncio.sleep(30)
    assert nodes.discarded == [("b", "data")] * expected
