"""Which nodes get copies, when copies are behind, and which one may be promoted."""

from random import Random

import pytest

from flota.manager.volumes.copies import plan, promotion
from flota.manager.volumes.copies.rediscovery import common_serial
from flota.manager.volumes.handover.receive_requests import receive_request
from flota.v1.types_pb2 import NodeState
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse
from tests.unit.manager.volumes.objects import (
    ARRIVED,
    COMPLETE,
    DOWN,
    NO_HOME,
    NO_NODE_A,
    NOW,
    PAUSED,
    RUNNING,
    SHUTDOWN,
    SHUTTING_DOWN,
    UNKNOWN,
    Without,
    cases,
    changed,
    copy_on,
    ended,
    home,
    move,
    node,
    refusal,
    says,
    service,
    store_with,
    task,
    volume,
)

COPIED, TWO_VOLUMES = service("db", "data,copies=2"), service("db", "data,copies=2", "logs,copies=2")
FAILOVER = service("db", "data,copies=2,on-loss=copy")
ON_B, ON_C = home(copies=[copy_on("b")]), home(copies=[copy_on("c")])
NO_B, NO_C, A_DOWN = Without(node("b")), Without(node("c")), node("a", "data", state=DOWN)
RESERVED_C = node("c", spec__reserved_for="db")
READ_ONLY = node("a", volume(is_read_only=True))


def copied(*objects):
    store = store_with(COPIED, *objects)
    [group] = plan.groups(store.services, store)
    return group, store


def test_each_slot_has_a_group_and_each_volume_one():
    members = service("web", "v{{.Task.Slot}},copies=2", "data,copies=2", replicas=2)
    stored = (home(name=name, writers=["db", "web"]) for name in ("data", "v1", "v2"))
    store = store_with(COPIED, members, task(of=members, slot=2), task(of=members, slot=3, id="new"), *stored)
    assert [[found.name for found in group.homes] for group in plan.groups(store.services, store)] == [
        ["data"],
        ["v1"],
        ["v2"],
    ]


@cases(
    first=("b",),
    two=("bc", service("db", "data,copies=3")),
    least_loaded=("c", home(name="logs", copies=[copy_on("b")])),
    holder=("c", ON_C),
    files=("c", node("c", "data.copy")),
    former_home=("c", home(move=move(ARRIVED, source_id="c"))),
    move_target=("c", home(move=move())),
    down=("c", node("b", state=DOWN)),
    holder_briefly_down=("c", ON_C, node("c", state=DOWN, status__since=NOW - 60)),
    holder_gone=("b", ON_C, node("c", state=DOWN, status__since=NOW - 61)),
    holder_paused=("b", ON_C, node("c", **PAUSED)),
    holder_read_only=("b", ON_C, node("c", volume("data.copy", is_read_only=True))),
    last_holder_paused=("c", ON_C, NO_B, node("c", **PAUSED)),
    only_paused=("", NO_B, node("c", **PAUSED)),
    only_excluded=("", service("db", "data,copies=2", where="node.id==a")),
    reserved_for_it=("c", service("db", "data,copies=2", where="node.reserved-for==db"), RESERVED_C),
    reserved_for_others=("", NO_B, RESERVED_C),
    only_too_small=("b", changed(COPIED, spec__task__resources__reservations__memory_bytes=1 << 40)),
    other_writer=("c", service("cron", where="node.id!=b"), home(writers=["db", "cron"])),
    reader=("c", service("web", "data,ro", where="node.id!=b")),
    reader_nowhere=("b", service("web", "data,ro", where="node.id==a")),
    writer_before_reader=("b", service("web", "data,ro", where="node.id!=b"), node("c", "data.copy", **PAUSED)),
    global_reader=("b", service("web", "data,ro", replicas=None, where="node.id!=b")),
    holder_awaited_by_new_leader=("c", ON_C, node("c", state=UNKNOWN, status__since=1)),
)
def test_copies_stay_on_nodes_that_could_run_the_task(expected, given):
    assert "".join(holder.id for holder in plan.copy_holders(*copied(*given), NOW)) == expected


@cases(
    current=("", 91, home(copies=[copy_on("b", age=90)])),
    old=("longer than 90 s", 91, home(copies=[copy_on("b", age=91)])),
    short_period=("longer than 15 s", 91, service("db", "data,copies=2,every=1s")),
    on_removed_node=("longer than", 91, ON_B, NO_B),
    different_cycles=(
        "longer than",
        91,
        TWO_VOLUMES,
        ON_B,
        home(name="logs", copies=[copy_on("b", 7)]),
        node("a", "data", "logs"),
    ),
    just_begun=("", 90),
    new_leader=("longer than", 0, home(copy_trouble="slow")),
    apart=("on different nodes", 91, TWO_VOLUMES, home("b", "logs")),
    home_removed=("its home a was removed", 91, NO_NODE_A),
    home_down=("its home a does not answer", 91, A_DOWN),
    swapped=("holds another volume", 91, node("a", volume(created_at=5))),
    lost=("has no volume data", 91, node("a")),
    moving=("it is being moved", 91, NO_C, home(move=move())),
    moving_elsewhere=("longer than", 91, home(move=move())),
    no_nodes=("there are 0", 91, NO_B, NO_C),
    holder_down=("b does not answer", 91, home(copies=[copy_on("b", age=91)]), node("b", state=DOWN)),
)
def test_copies_that_are_behind_have_a_reason(expected, given):
    group, store = copied(*given[1:])
    assert says(plan.problem(group, store, plan.copy_holders(group, store, NOW), "", NOW - given[0], NOW), expected)


@cases(
    complete=([("b", 9)], "b", ON_C),
    holder_missed=([("b", 9), ("c", 8)], "bc", home(copies=[copy_on("c"), copy_on("b")])),
    move_target=([("c", 8)], "", changed(ON_C, move=move())),
    other_epoch=([], "b", home(epoch=2)),
    removed=([], "b", NO_HOME),
)
def test_an_older_copy_is_forgotten_only_when_all_holders_are_current(expected, given):
    tx = store_with(given[1]).trial()
    assert plan.record(tx, copied()[0], [node("b")], given[0], 9, NOW) == bool(expected)
    assert [(found.node_id, found.serial) for stored in tx.volume_homes for found in stored.copies] == expected


STOPPED = node("a", "data", state=NodeState.NODE_STATE_DISCONNECTED, status__back_by=NOW)
REBOOTING = changed(A_DOWN, **SHUTTING_DOWN)


@cases(
    ready=(False,),
    unknown=(False, node("a", state=UNKNOWN)),
    down=(True, A_DOWN),
    removed=(True, NO_NODE_A),
    new_disk=(True, node("a")),
    daemon_stopped=(False, STOPPED),
    daemon_stopped_without_lease=(False, STOPPED, COPIED),
    job=(True, A_DOWN, task("", desired=COMPLETE)),
    no_waiting_task=(False, A_DOWN, task("", desired=SHUTDOWN), task()),
    read_only=(True, READ_ONLY, Without(task("")), task()),
    read_only_and_unused=(False, READ_ONLY, Without(task(""))),
    shutting_down=(False, changed(STOPPED, **SHUTTING_DOWN, status__since=1)),
    rebooting=(False, changed(REBOOTING, status__since=NOW - 899)),
    not_back=(True, changed(REBOOTING, status__since=NOW - 900)),
)
def test_a_failover_needs_a_lost_home_and_a_task(expected, given):
    assert promotion.is_awaited(*copied(FAILOVER, ON_B, task(""), *given), NOW) == expected


@cases(
    recent=("", ended(), task(of=service("web", "data,ro", "logs"))),
    no_copy=("has no whole copy", home()),
    overwritten=("has no whole copy", changed(ON_B, move=move())),
    apart=("is not lost", TWO_VOLUMES, home("c", "logs")),
    daemon_stopped=("is not lost", STOPPED),
    writer=("may still write", task()),
    later_elsewhere=("c has a later state", changed(ON_B, later_states=[copy_on("c")])),
    later_there=("", changed(ON_B, later_states=[copy_on("b")])),
    paused=("it is not active", node("b", **PAUSED)),
    equal_copy=("", node("b", **PAUSED), home(copies=[copy_on("b"), copy_on("c")])),
    unknown_age=("is unknown", home(copies=[copy_on("b", age=NOW)])),
    at_limit=("", home(copies=[copy_on("b", age=600)]), NO_NODE_A),
    long_period=("", home(copies=[copy_on("b", age=1200)]), service("db", "data,copies=2,every=2m")),
    old_on_new_disk=("600 s old", home(copies=[copy_on("b", age=601)]), node("a", status__since=1)),
    holder_removed=("does not answer", NO_B),
    writer_on_removed_home=("may still write", NO_NODE_A, task()),
    only_earlier_epoch_answers=("does not answer", NO_B, home(copies=[copy_on("b", epoch=2), copy_on("c")])),
)
def test_the_managers_promote_only_a_recent_copy_without_a_rival(expected, given):
    assert says(refusal(promotion.choose_unattended, *copied(ON_B, A_DOWN, *given), NOW), expected)


@cases(
    other_clock=("", NOW, NOW, 1),
    own_clock=("old", 0, NOW, 1),
    behind=("old", NOW, NOW - 511, 1),
    before_move=("old", NOW, NOW, 2),
)
def test_a_copy_that_was_current_is_not_judged_by_another_leaders_clock(expected, given):
    leads_since, current_at, epoch = given
    group, store = copied(A_DOWN, home(epoch=epoch, copies=[copy_on("b", age=9000)]))
    store.waits_restart_at = leads_since
    assert says(refusal(promotion.choose_unattended, group, store, NOW, current_at), expected)


def test_a_promotion_ends_the_writer_and_drops_newer_copies():
    copies, agent = [copy_on("d", 9), copy_on("b"), copy_on("c")], service("agent", "data,ro", replicas=None)
    group, store = copied(A_DOWN, home(copies=copies, later_states=copies[:1]), task(), agent, task("b", of=agent))
    assert "there is one on d, b, c" in refusal(promotion.choose, group.homes, store, "e")
    promotion.promote(tx := store.trial(), promotion.choose(group.homes, store, "b"), False, NOW)
    former = {"node_id": "a", "hostname": "a", "epoch": 1}
    assert changed(tx.volume_homes.get("data"), meta=None) == home(
        "b", lineage_node_id="a", epoch=2, chosen_epoch=2, promoted=copies[1], copies=copies[2:], former_homes=[former]
    )
    assert ("node", "a") in tx.actions
    assert tx.tasks.get("db@a").status.state > RUNNING
    assert tx.tasks.get("agent@b").desired_state == SHUTDOWN


@cases(
    new_cycle=("was back", A_DOWN, home(copies=[copy_on("b", 9)])),
    writer=("was back", READ_ONLY, ON_B, task()),
    removed=("has changed", NO_HOME),
)
def test_a_promotion_is_checked_again_when_it_is_stored(expected, given):
    chosen = promotion.choose([ON_B], store_with(A_DOWN))
    assert expected in refusal(promotion.promote, store_with(*given).trial(), chosen, False, NOW)


@cases(read_only=(SHUTDOWN, READ_ONLY), writable_again=(RUNNING,), removed=(RUNNING, READ_ONLY, NO_HOME))
def test_a_writer_is_stopped_only_while_its_home_needs_a_promotion(expected, given):
    chosen = promotion.choose([ON_B], store_with(READ_ONLY, task()))
    promotion.stop_writers(tx := store_with(ON_B, task(), *given).trial(), chosen, NOW, Random(0))
    assert tx.tasks.get("db@a").desired_state == expected


@pytest.mark.parametrize("given", [(COPIED, ON_B), (), (NO_HOME,)], ids=["current", "no copies", "removed"])
def test_a_repeated_or_late_cleanup_writes_nothing(given):
    tx = store_with(*given).trial()
    plan.tidy(tx, "data")
    plan.set_problem(tx, copied()[0], "")
    promotion.forget_former(tx, "data", copy_on("c"))
    assert not tx.writes


def test_a_removed_home_has_no_time_to_reboot():
    assert promotion.reboot_deadline(*copied(FAILOVER, NO_NODE_A)) == 0


def test_an_older_copy_is_kept_while_too_few_nodes_are_current():
    group, store = copied(service("db", "data,copies=3"), ON_C)
    plan.record(tx := store.trial(), group, [node("b")], "b", 9, NOW)
    assert [found.node_id for found in tx.volume_homes.get("data").copies] == ["b", "c"]


@cases(
    journal=(9, {"serial": 8, "has_journal": True}),
    journal_of_later_cycle=(0, {"serial": 10, "has_journal": True}),
    fallback=(9, {"serial": 10, "fallback_serial": 9}),
    held_on_one_side=(9, {"serial": 9, "held_serial": 10}),
)
def test_copies_share_only_a_cycle_that_each_can_reach(expected, given):
    assert common_serial([MeasureVolumesResponse.Use(**fields) for fields in ({"serial": 9}, *given)]) == expected


def test_a_receiver_learns_all_that_protects_its_copy():
    sender = MeasureVolumesResponse.Use(created="today", labels={"a": "b"}, serial=9)
    promoted = home(id="id", epoch=4, promoted=copy_on("a", 5, epoch=2), copies=[copy_on("c"), copy_on("b", 7)])
    request = receive_request(promoted, sender, "b")
    assert (request.sender, request.created, request.labels) == (sender, "today", {"a": "b"})
    assert (request.home_id, request.epoch, request.sender_node_id, request.recorded_serial) == ("id", 4, "a", 7)
    assert (request.promoted_epoch, request.promoted_serial, request.chosen_epoch) == (2, 5, 3)
