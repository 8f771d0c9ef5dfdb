"""Which moves a rebalance plans. Each letter of a service's places is the node of one replica."""

import pytest

from flota.manager.orchestrator.moves.rebalance.plan import Goal, Request, plan
from tests.unit.manager.scheduler.objects import FLAPPING, PAUSED, node, service, task, view_of

ZONES = {"spec__placement__preferences": [{"spread": {"descriptor": "node.labels.zone"}}]}
START_FIRST = {"spec__update__order": "ORDER_START_FIRST"}


def running(name, places, *constraints, **fields):
    tasks = [
        task(f"{name}.{slot}", on, of=name, slot=slot, constraints=constraints, keeps_affinities=True, **fields)
        for slot, on in enumerate(places, 1)
    ]
    return [service(name, *constraints, spec__replicated__replicas=len(places), **START_FIRST), *tasks]


async def planned(objects, names=("web",), **request):
    nodes = [node(name, spec__annotations__labels={"zone": zone}) for name, zone in ("ax", "bx", "cy")]
    view = view_of(*nodes, *objects)
    return await plan([Request(view.tables.services.get(name), **request) for name in names], view.tables, view, 0)


BUSY_A = running("db", "aaaab")
BESIDE_DB, BESIDE_WEB = "service.db==same-node", "service.web==same-node"


@pytest.mark.parametrize(
    ("objects", "limits", "expected"),
    [
        (running("web", "aaaaab"), {}, "ab ac ac"),
        (running("web", "aaaaab"), {"max_moves": 1}, "ac"),
        (running("web", "aaaaab"), {"target_id": "b"}, "ab ab"),
        (running("web", "aaaaab"), {"goal": Goal.AFFINITY}, ""),
        (running("web", "aabc"), {}, ""),
        (running("web", "aabc", **ZONES), {}, "ac"),
        (running("web", "abcc", **ZONES) + running("db", "cccc"), {"target_id": "a"}, ""),
        ([*running("web", "aab"), node("a", **FLAPPING)], {}, ""),
        (running("web", "aa", BESIDE_WEB), {}, ""),
        (running("web", "a") + BUSY_A, {}, "ac"),
        (running("web", "a") + BUSY_A, {"goal": Goal.SPREAD}, ""),
        (running("web", "a") + running("db", "abc"), {}, ""),
        ([*running("web", "a"), *BUSY_A, service("web")], {}, ""),
        (running("web", "a") + BUSY_A + running("side", "a", BESIDE_WEB), {}, ""),
        (running("web", "aab") + running("side", "a", BESIDE_WEB), {}, "ac"),
        (running("web", "a") + BUSY_A, {"needed_on": {"a"}}, ""),
        (running("web", "a") + BUSY_A, {"needed_on": {"b"}}, "ab"),
        (running("web", "a"), {"needed_on": {"a", "b"}}, ""),
        (running("web", "aa") + BUSY_A, {"needed_on": {"a", "b"}}, "ab"),
        (running("web", "ab"), {"needed_on": {"b"}}, ""),
        (running("web", "a", BESIDE_DB), {}, ""),
        (running("web", "a", BESIDE_DB) + running("db", "b", BESIDE_WEB), {}, "ab"),
        (running("web", "a", BESIDE_DB) + running("db", "b") + running("side", "a", BESIDE_WEB), {}, "ab"),
        (running("web", "a", BESIDE_DB) + running("db", "b", BESIDE_WEB) + running("side", "a", BESIDE_WEB), {}, ""),
        (running("web", "abb", BESIDE_WEB), {}, "ab"),
        ([*running("web", "aa"), node("a", **PAUSED)], {"needed_on": {"b"}}, ""),
        (running("web", "a", BESIDE_DB) + running("db", "b"), {"target_id": "c"}, ""),
        (running("web", "a", BESIDE_DB) + running("db", "b"), {"needed_on": {"a"}}, "ab"),
        (running("web", "aaa", status__unready=True), {}, ""),
    ],
)
async def test_a_task_moves_only_for_a_gain_that_was_asked_for(objects, limits, expected):
    moves = await planned(objects, **limits)
    assert sorted(move.source.id + move.target.id for move in moves) == expected.split()
    assert len({move.task.id for move in moves}) == len(moves)


@pytest.mark.parametrize(
    ("objects", "why"),
    [
        (running("web", "aab", **ZONES), "3 of its tasks are in the zone of a, 0 in that of c"),
        (running("web", "aac", **ZONES), "2 of its tasks are on a, 0 on b"),
        (running("web", "a", gib=1) + running("db", "aab", gib=1), "the load of a is 75.0%, that of c 0.0%"),
    ],
)
async def test_a_move_names_its_gain(objects, why):
    assert [move.why for move in await planned(objects)] == [why]


async def test_the_largest_task_relieves_a_node():
    objects = running("web", "a", gib=1) + running("db", "a", gib=2)
    assert [move.task.id for move in await planned(objects, ["web", "db"])] == ["db.1"]


async def test_loads_are_compared_only_once_every_spread_is_final():
    objects = running("web", "a", gib=1) + running("db", "aaaaaaaa")
    assert [move.task.id for move in await planned(objects, ["web", "db"], max_moves=1)] == ["db.8"]


async def test_a_plan_has_a_limited_size(monkeypatch):
    monkeypatch.setattr("flota.manager.orchestrator.moves.rebalance.plan.MAX_MOVES", 2)
    assert len(await planned(running("web", "aaaaaa"))) == 2


async def test_a_service_with_a_task_that_the_snapshot_lacks_is_left_alone():
    web, first, second, third = running("web", "aaa")
    view = view_of(node("a"), node("b"), web, first, second)
    view.tables.tasks.put(third)
    assert await plan([Request(web)], view.tables, view, 0) == []
