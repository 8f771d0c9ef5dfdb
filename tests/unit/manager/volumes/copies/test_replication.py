"""The leader's loops for copies, and `volume promote`, against nodes that answer from tables."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from flota.manager.volumes.copies.later_states import LaterStates
from flota.manager.volumes.copies.nodes import CalledNodes
from flota.manager.volumes.copies.sync_cycles import Rounds
from flota.rpc.errors import FailedPrecondition
from flota.specs.messages.error_reasons import Reason
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.volume_copies_pb2 import ListHomesRequest
from flota.v1.volume_rounds_pb2 import RoundOutcome
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.volumes.copies.copy_leader import A_DOWN, MOUNT, ON_B, Leader
from tests.unit.manager.volumes.objects import (
    ARRIVED,
    CLOCK,
    DB,
    DOWN,
    NO_DB,
    NO_HOME,
    NOW,
    PAUSED,
    READY,
    SHUTDOWN,
    SHUTTING_DOWN,
    STOPPING,
    Without,
    cases,
    changed,
    cluster,
    copy_on,
    home,
    move,
    node,
    put,
    refusal_of,
    running,
    says,
    service,
    task,
    volume,
)

TWO_VOLUMES = service("db", MOUNT, "logs,copies=2,every=4s", "plain")


@cases(
    new=("b0 b4",),
    new_leader=("b3", home(copies=[copy_on("b", age=1)])),
    clock_set_back=("b4", home(copies=[copy_on("b", age=-900)])),
    further_holder=("bc0 bc4", ON_B, service("db", "data,copies=3,every=4s")),
    holder_down=("", ON_B, node("b", state=DOWN)),
    holder_retires=("", home(move=move(ARRIVED, source_id="b"))),
    home_down=("", A_DOWN),
    last_pass=("", home(move=move(STOPPING))),
    restore=("", home(restore__active=True)),
    recovery=("", service("db", MOUNT, recovery_hold__reason="volumes")),
)
@on_virtual_time
async def test_sync_cycles_keep_their_period(expected, given):
    """Each cycle is named by its targets and its second."""
    await (leader := Leader(*given)).run(6)
    assert (leader.cycles, leader.receivers) == (expected.split(), [])


@cases(recorded=(501, 500, 0), on_home=(701, 500, 700), after_move=(9, MOVE_SERIALS, MOVE_SERIALS))
@on_virtual_time
async def test_a_serial_exceeds_all_earlier_ones(expected, given):
    leader = Leader(home(copies=[copy_on("b", given[0])]), a={"volumes": {"data": {"serial": given[1]}}})
    await leader.run(6)
    assert [(request.serial, request.volumes[0].copied_serial) for request in leader.requests] == [
        (expected, given[0]),
        (expected + 1, expected),
    ]


@cases(
    rate=(("b", 7, [False]), cluster(spec__volume_move_rate=7)),
    holder=(("c", 0, [False]), node("b", **PAUSED)),
    second_volume=(("bb", 0, [True, True]), TWO_VOLUMES, home(name="logs"), node("a", "data", "logs")),
    no_copies=(("b", 0, []), DB),
)
@on_virtual_time
async def test_replication_follows_a_change(expected, given):
    leader = Leader()
    async with running(leader.copies):
        await put(leader.store, *given)
        await asyncio.sleep(6)
        assert all(request.whole for request in leader.receivers)
        assert (
            leader.cycles[-1][:-1],
            leader.requests[-1].bytes_per_second,
            [request.held for request in leader.receivers],
        ) == expected


@on_virtual_time
async def test_a_failing_holder_is_retried_with_backoff_and_then_replaced():
    leader = Leader()
    leader.outcome.faults["b"] = "disk error"
    await leader.run(10)
    assert leader.cycles[:3] == ["b0", "b2", "b5"]
    assert {cycle[0] for cycle in leader.cycles[3:]} == {recorded.node_id for recorded in leader.home.copies} == {"c"}


@cases(
    further=(("b0 b2 b4 b6 b8", [50]), True, range(1, 9), "timed out"),
    no_further=(("b0 b2 b5 c", []), True, [1] * 8, "timed out"),
    refused=(("b0 b2 b5 c", []), True, range(1, 9), "garbled", Reason.RECEIVER_FAILED),
    lan=(("b0 b2 b5 c", []), False, range(1, 9), "timed out"),
)
@on_virtual_time
async def test_cycles_that_get_further_on_a_slow_line_keep_their_holder_and_show_their_progress(expected, given):
    leader = Leader()
    leader.outcome.faults["b"] = given[2]
    leader.outcome.fault_reasons["b"] = "".join(given[3:])
    leader.progress = ({"seen_bytes": seen, "sent_bytes": 10, "is_slow_line": given[0]} for seen in given[1])
    async with running(leader.copies):
        await asyncio.sleep(9.5)
        listed = await leader.service.ListHomes(ListHomesRequest(), None)
    assert " ".join(leader.cycles).startswith(expected[0])
    assert [transfer.sent_bytes for transfer in listed.transfers] == expected[1]


@cases(
    no_snapshot=("busy", {"no_state": "busy"}, {}),
    fault=("b: disk error", {"faults": {"b": "disk error"}}, {}),
    obstacle=("a disk", {}, {"obstacle": "a disk"}),
    full=("b: too little room", {}, {"bytes": 1}),
)
@on_virtual_time
async def test_a_failed_cycle_records_its_reason_and_no_copy(expected, given):
    leader = Leader(home(copy_trouble="behind"), Without(node("c")), a={"volumes": {"data": given[1]}})
    leader.outcome = RoundOutcome(**given[0])
    await leader.run(3)
    assert (expected in leader.home.copy_trouble, list(leader.home.copies)) == (True, [])


KEEPING = node(
    "b", "data.diverged-1", "logs.replaced-20260101-000000-abcd", "other", kept_volume_bytes={"data.diverged-1": 2048}
)
KEPT = "it keeps data.diverged-1 (2KiB), logs.replaced-20260101-000000-abcd: save what you need, then free space with "


@cases(
    refused=(f"{KEPT}`flota volume rm --node b data.diverged-1`", {}, {"bytes": 1}, KEEPING),
    filled_up=(KEPT, {"faults": {"b": "garbled"}, "fault_reasons": {"b": "receiver-full"}}, {}, KEEPING),
    other_fault=("", {"faults": {"b": "disk error"}}, {}, KEEPING),
    on_other_node=("", {}, {"bytes": 1}, node("a", "data", "x.diverged-1")),
)
@on_virtual_time
async def test_a_lack_of_space_names_the_kept_states_of_that_node(expected, given):
    leader = Leader(home(copy_trouble="behind"), Without(node("c")), given[2], a={"volumes": {"data": given[1]}})
    leader.outcome = RoundOutcome(**given[0])
    await leader.run(3)
    assert says("".join(leader.home.copy_trouble.partition("it keeps")[1:]), expected)
    assert leader.home.full_node_ids == (["b"] if expected or given[1] else [])


@on_virtual_time
async def test_a_home_without_space_for_its_snapshot_names_its_kept_states():
    async def link(*arguments):
        raise FailedPrecondition("garbled", reason=Reason.NO_ROOM)

    leader = Leader(home(copy_trouble="behind"), node("a", "data", "x.diverged-1"))
    with patch.object(CalledNodes, "link", link):
        await leader.run(3)
    assert leader.home.copy_trouble.endswith("--node a x.diverged-1`")
    assert not leader.home.full_node_ids


@cases(
    unwanted=(0, DB),
    other_volume=(0, service("db", "data", "logs,copies=2")),
    no_writer=(1, NO_DB),
    other_slot=(1, service("db", "v{{.Task.Slot}},copies=2")),
)
@on_virtual_time
async def test_copies_are_forgotten_only_if_their_writer_wants_none(expected, given):
    await (leader := Leader(changed(ON_B, copy_trouble="behind" * expected), *given)).run(2)
    assert (len(leader.home.copies), leader.home.copy_trouble) == (expected, "")


@cases(
    ready=((1, 0), "c"),
    down=((0, 1), "c", node("c", state=DOWN)),
    read_only=((0, 1), "c", node("c", volume(is_read_only=True))),
    removed=((0, 0), "z"),
    home_again=((0, 0), "a"),
)
@on_virtual_time
async def test_a_former_home_renames_its_volume_as_soon_as_it_can(expected, given):
    await (leader := Leader(DB, home(former_homes=[copy_on(given[0])]), *given[1:])).run(2)
    assert (len(leader.renames), len(leader.home.former_homes)) == expected


FAILOVER = service("db", f"{MOUNT},on-loss=copy,lease=5s"), ON_B, task(""), A_DOWN


@on_virtual_time
async def test_a_home_has_a_whole_lease_to_return_from_each_outage():
    leader = Leader(*FAILOVER)
    async with running(leader.copies):
        for state, seconds, expected in ((READY, 2, "a"), (DOWN, 4, "a"), (DOWN, 3, "b")):
            await put(leader.store, node("a", "data", state=state))
            await asyncio.sleep(seconds)
            assert leader.home.node_id == expected
    assert leader.renames == [("b", "data", 2)]


@cases(
    writer=("no copy is promoted: db.1.db@a has no lease", task()),
    reboot=("unless it returns by 2026-01-01 00:15:00", changed(A_DOWN, **SHUTTING_DOWN), home(copy_trouble="behind")),
    manual=("a does not answer", changed(A_DOWN, **SHUTTING_DOWN), home(copy_trouble="behind"), service("db", MOUNT)),
)
@on_virtual_time
async def test_a_delayed_failover_is_explained_until_the_home_returns(expected, given):
    leader = Leader(*FAILOVER, *given)
    async with running(leader.copies):
        await asyncio.sleep(7)
        assert expected in leader.home.copy_trouble
        await put(leader.store, node("a", "data"))
        await asyncio.sleep(4)
    assert (leader.home.node_id, leader.home.copy_trouble) == ("a", "")


def state(serial, **fields):
    return {"epoch": 1, "serial": serial, "history": {"branches": [{"id": 1, "count": serial}]}} | fields


def holding(**copies):
    return {"b": {"copies": copies}}


FORGOTTEN = NO_HOME, node("a"), node("b", "data.copy", "logs.copy"), task("")
BOTH_FORGOTTEN = *FORGOTTEN, TWO_VOLUMES, task("", of=TWO_VOLUMES)
READER = service("web", "data,ro")
BEHIND = home(later_states=[copy_on("b", 9)])
OTHERS = [
    changed(ON_B, id="logs", name="logs"),
    changed(ON_B, id="web", name="web", writers=["web"]),
    home(name="plain"),
]


@cases(
    lost=((["data", "logs"], 8, 2), {}, A_DOWN, ON_B, *OTHERS),
    forgotten=((["data"], 9, 4), holding(data=state(9, epoch=3)), *FORGOTTEN),
    forgotten_together=(
        (["data", "logs"], 9, 2),
        holding(data=state(9), logs=state(8, held_serial=9)),
        *BOTH_FORGOTTEN,
    ),
    later_state=((["data"], 9, 5), holding(data=state(9, epoch=3)), BEHIND),
    earlier_epoch=((["data"], 9, 7), holding(data=state(9)), changed(BEHIND, epoch=5, copies=[copy_on("c")]), DB),
    own_copy_of_lost_home=((["data"], 8, 2), {}, A_DOWN, changed(ON_B, later_states=[copy_on("c", 9)])),
    later_state_on_removed_node=(
        (["data"], 9, 3),
        holding(data=state(9)),
        home(later_states=[copy_on("z", 10), copy_on("b", 9)]),
    ),
    later_state_of_one_volume=(
        (["data"], 9, 3),
        holding(data=state(9)),
        BEHIND,
        service("db", "data", "logs"),
        home(name="logs"),
    ),
    other_service_has_copies=(
        (["data"], 9, 3),
        holding(data=state(9)),
        BEHIND,
        service("app", "logs,copies=2"),
        home(name="logs", writers=["app"]),
    ),
    latest_directory=((["data"], 9, 3), {"b": {"volumes": {"data": state(7)}, "copies": {"data": state(9)}}}, BEHIND),
)
@on_virtual_time
async def test_a_user_promotes_the_volumes_of_one_sync_cycle(expected, given):
    leader, (names, serial, epoch) = Leader(*given[1:], **given[0]), expected
    index, planned = leader.store.index, await leader.promote(dry_run=True)
    assert (planned.names, planned.copy.serial, leader.store.index) == (names, serial, index)
    assert await leader.promote() == planned
    assert leader.renames == [("b", name, epoch) for name in names]
    listed = (await leader.service.ListHomes(ListHomesRequest(names=names), None)).homes
    assert [(stored.node_id, stored.epoch, stored.writers) for stored in listed] == [("b", epoch, ["db"])] * len(names)


@cases(
    unknown=("has no home", {}, NO_HOME),
    no_copy=("copies=2 on its mount", {}),
    no_task=("deploy its service first", {}, *FORGOTTEN, task("", desired=SHUTDOWN), task("c")),
    two_copies=("choose one with --node", {}, *FORGOTTEN, node("c", "data.copy")),
    incomplete=("b has no whole copy", holding(data=state(0)), *FORGOTTEN),
    obstacle=("b has no whole copy", holding(data=state(9, obstacle="a disk")), *FORGOTTEN),
    different_cycles=("one point in time", holding(data=state(9), logs=state(8)), *BOTH_FORGOTTEN),
    later_state_gone=("no whole state", holding(data=state(0)), BEHIND),
    moving=("being moved or restored", holding(data=state(9)), changed(BEHIND, move=move())),
    restoring=("being moved or restored", holding(data=state(9)), changed(BEHIND, restore__active=True)),
    reader_waits=(
        "deploy its service first",
        {},
        *FORGOTTEN,
        Without(task("")),
        READER,
        task("", of=READER),
        node("b", volume("data.copy", is_copy=True)),
    ),
    other_task_waits=("deploy its service first", {}, *FORGOTTEN, task("", of=service("db", "new"))),
    copy_gone=("b has no whole copy", {}, *FORGOTTEN),
    later_states_of_different_cycles=(
        "no whole state",
        holding(data=state(9), logs=state(8)),
        BEHIND,
        TWO_VOLUMES,
        home(name="logs"),
    ),
    later_state_of_part=("no whole state", holding(data=state(9)), BEHIND, TWO_VOLUMES, home(name="logs")),
)
@on_virtual_time
async def test_a_refused_promotion_renames_nothing(expected, given):
    leader = Leader(*given[1:], **given[0])
    assert expected in await refusal_of(leader.promote())
    assert not leader.renames


@on_virtual_time
async def test_a_promotion_waits_until_the_writer_on_a_reachable_home_has_stopped():
    leader = Leader(ON_B, node("a", volume(is_read_only=True)), task())
    assert "still stopping" in await refusal_of(leader.promote())
    assert (leader.store.tasks.get("db@a").desired_state, leader.renames) == (SHUTDOWN, [])
    assert 120 <= CLOCK.now() - NOW < 122


KNOWN = home(later_states=[copy_on("b", 3)])


@cases(
    later=([9], 8),
    equal=([], 9, KNOWN),
    later_than_known=([9], 8, KNOWN),
    other_volume=([], 8, node("b", volume("data.copy", created_at=5))),
    truncated_report=([9], 8, node("b", volume("data.copy", created_at=None))),
    other_home=([], 8, home("b", id="other")),
    given_up=([], 8, home(chosen_epoch=2)),
    moving=([], 8, home(move=move())),
    restoring=([], 8, home(restore__active=True)),
    home_down=([3], 9, KNOWN, A_DOWN),
    home_lost=([3], None, KNOWN),
    other_holder_down=([9], 8, KNOWN, node("c", "data.copy", state=DOWN)),
    home_removed=([3], 9, KNOWN, Without(node("a"))),
)
@on_virtual_time
async def test_a_later_state_is_recorded_only_from_the_answers_of_both_nodes(expected, given):
    own = {"volumes": {"data": state(given[0])}} if given[0] else {}
    leader = Leader(node("b", "data.copy"), *given[1:], a=own, **holding(data=state(9)))
    async with running(LaterStates(leader.store, CLOCK, leader.nodes)):
        assert [later.serial for later in leader.home.later_states] == expected


@on_virtual_time
async def test_states_are_compared_when_a_node_changes_and_periodically():
    leader = Leader(a={"volumes": {"data": state(8)}})
    async with running(LaterStates(leader.store, CLOCK, leader.nodes)):
        for serial, objects, seconds, expected in (
            (9, [node("b", "data.copy")], 1, [9]),
            (10, [], 31, [10]),
            (10, [node("b")], 1, []),
        ):
            leader.measured |= holding(data=state(serial, synced_at={"seconds": NOW}))
            await put(leader.store, *objects)
            await asyncio.sleep(seconds)
            assert list(leader.home.later_states) == [copy_on("b", later, age=0) for later in expected]


@cases(
    rate=(2, cluster(spec__volume_move_rate=7)),
    mount=(2, service("db", f"{MOUNT},pause=2s")),
    unrelated=(1, task()),
)
@on_virtual_time
async def test_new_settings_interrupt_a_running_cycle(expected, given):
    leader = Leader()
    leader.duration = 100
    async with running(leader.copies):
        await put(leader.store, *given)
        await asyncio.sleep(2)
    assert len(leader.cycles) == expected


@on_virtual_time
async def test_a_writer_is_not_frozen_again_right_after_a_slow_cycle():
    leader = Leader()
    leader.duration = 5
    await leader.run(12)
    assert leader.cycles[2] == "b11"


@on_virtual_time
async def test_no_cycle_reaches_a_copy_during_its_promotion():
    leader = Leader(home(copies=[copy_on("b")]), A_DOWN)
    async with running(leader.copies):
        leader.delay = 3
        promotion = asyncio.create_task(refusal_of(leader.promote()))
        # The promotion begins once the node has said which copy it has.
        await asyncio.sleep(3.1)
        leader.delay = 0
        await put(leader.store, node("a", "data"))
        assert ("is not lost" in await promotion, leader.cycles) == (True, [])
        await asyncio.sleep(1)
    assert leader.cycles


@cases(
    named_later_state=("", task(""), BEHIND),
    named_forgotten_copy=("", task(""), *FORGOTTEN, node("c", "data.copy")),
    home_appears=("has appeared", home(), *FORGOTTEN),
    volume_appears=("has appeared", node("c", "data"), *FORGOTTEN),
    home_moves=("try again", home(epoch=2), BEHIND),
    home_removed=("try again", NO_HOME, BEHIND),
)
@on_virtual_time
async def test_a_promotion_notices_a_change_while_it_asks_the_node(expected, given):
    leader = Leader(*given[1:], **holding(data=state(9)))
    leader.delay = 2
    promotion = asyncio.create_task(refusal_of(leader.promote(node_id="b")))
    await asyncio.sleep(1)
    await put(leader.store, given[0])
    assert says(await promotion, expected)


@pytest.mark.parametrize("event", [NO_HOME, home(epoch=2, restore__active=True)], ids=["removed", "new epoch"])
@on_virtual_time
async def test_a_comparison_is_dropped_if_the_home_changes_meanwhile(event):
    leader = Leader(node("b", "data.copy"), a={"volumes": {"data": state(8)}}, **holding(data=state(9)))
    leader.delay = 1
    async with running(LaterStates(leader.store, CLOCK, leader.nodes)):
        await put(leader.store, event, node("new"))
        await asyncio.sleep(5)
    assert not any(stored.later_states for stored in leader.store.volume_homes)


@on_virtual_time
async def test_the_named_node_adopts_the_state_of_its_own_copy():
    leader = Leader(A_DOWN, home(epoch=2, copies=[copy_on("b", epoch=2), copy_on("c", 7)]))
    await leader.promote(node_id="c")
    assert (leader.renames, leader.last_rename.epoch, leader.last_rename.serial) == ([("c", "data", 3)], 1, 7)
    assert (await leader.service.ListHomes(ListHomesRequest(), None)).homes == [leader.home]


@on_virtual_time
async def test_each_former_home_is_asked_once():
    leader = Leader(DB, home(epoch=3, former_homes=[copy_on("b"), copy_on("c", epoch=2)]))
    leader.delay = 1
    await leader.run(5)
    assert sorted(leader.renames) == [("b", "data", "aside"), ("c", "data", "aside")]


@asynccontextmanager
async def cycles_of(leader, holders="b"):
    """Run sync cycles without the controller, which learns of a change only at its next poll."""
    [group] = leader.copies.groups()
    rounds = Rounds(leader.store, CLOCK, leader.nodes, group)
    await rounds.follow(group, list(map(node, holders)))
    try:
        yield rounds
    finally:
        await rounds.stop()


@cases(
    new_epoch=("its home has changed", home(epoch=2)),
    removed=("its home has changed", NO_HOME),
    move_to_holder=("", home(move=move())),
)
@on_virtual_time
async def test_a_cycle_is_not_recorded_after_its_home_has_changed(expected, given):
    with capture_logs() as entries:
        async with cycles_of(leader := Leader()) as rounds:
            await asyncio.sleep(0.5)
            await put(leader.store, *given)
            await asyncio.sleep(6)
    assert (rounds.fault, any(stored.copies for stored in leader.store.volume_homes)) == (expected, False)
    assert {entry["reason"] for entry in entries if entry["event"] == "a sync cycle failed"} == {expected} - {""}
    assert {request.volumes[0].epoch for request in leader.requests} == {1}
    assert expected or leader.cycles == ["b0"]


@on_virtual_time
async def test_a_failing_holder_causes_no_extra_freezes_and_is_avoided_for_five_minutes():
    leader = Leader(service("db", "data,copies=3,every=10s"), home(copies=[copy_on("c", age=60)]))
    leader.outcome.faults["c"] = "disk error"
    async with cycles_of(leader, "bc") as rounds:
        for expected in (set(), set(), {"c"}):
            await asyncio.sleep(8)
            assert rounds.failing == expected
    assert leader.cycles == ["bc0", "bc10", "bc20"]
    for seconds, expected in ((290, {"c"}), (10, set())):
        await asyncio.sleep(seconds)
        assert rounds.failing == expected


@on_virtual_time
async def test_a_cycle_is_recorded_only_for_the_holders_that_it_has_reached():
    earlier = copy_on("c", age=60)
    leader = Leader(service("db", "data,copies=3,every=10s"), home(copies=[earlier]))
    leader.outcome.faults["c"] = "disk error"
    async with cycles_of(leader, "bc"):
        await asyncio.sleep(2)
    reached, failed = leader.home.copies
    assert (reached.node_id, reached.serial, failed) == ("b", leader.requests[0].serial, earlier)


@cases(
    older_than_its_copy=(8, ON_B, node("a", volume(is_read_only=True)), state(7)),
    forked=(8, ON_B, node("a", volume(is_read_only=True)), state(9, history={"branches": [{"id": 2, "count": 9}]})),
    swapped=(8, ON_B, node("a", volume(is_read_only=True, storage_fault="was replaced")), state(9)),
    given_up=(8, changed(ON_B, abandoned_epoch=1), node("a", "data"), state(9)),
)
@on_virtual_time
async def test_a_home_with_other_data_sends_no_last_sync(expected, given):
    leader = Leader(*given[:2], a={"volumes": {"data": given[2]}}, **holding(data=state(8)))
    leader.nodes.transfer = lambda *_: pytest.fail("the copy would be overwritten")
    assert (await leader.promote()).copy.serial == expected
