"""A failover takes all of a task's data or does not begin, and a deploy and `status` say so in advance."""

import asyncio

from flota.manager.homes.placement import homes
from flota.manager.homes.preflight import failovers
from flota.manager.volumes.tracking.bind_tracker import BindTracker
from flota.v1.volume_transfers_pb2 import CheckTaskResponse
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found
from tests.unit.manager.volumes.bind_answers import having
from tests.unit.manager.volumes.copies.copy_leader import A_DOWN, ON_B, Leader
from tests.unit.manager.volumes.objects import (
    CLOCK,
    NO_NODE_A,
    NOW,
    cases,
    changed,
    copy_on,
    ended,
    home,
    node,
    put,
    refusal_of,
    running,
    says,
    service,
    store_with,
    task,
)

COPIED = "data,copies=2,every=4s,on-loss=copy,lease=5s"
PLAIN, WITH_BIND = service("db", COPIED), service("db", COPIED, "/srv")
DISPOSABLE = changed(WITH_BIND, spec__lost_after__duration=15)
WITH_DEVICE = service("db", COPIED, "path,volume-opt=o=bind,volume-opt=device=/srv")
READER, WRITER = service("dump", "data,ro", "/srv"), service("dump", "data", "/srv")
WRITTEN = {"status__container__held_volumes": ["/home"], "status__container__kept_volumes": {"/home": "db@a/volumes/0"}}
LOCAL, SHARED = having("abc", local="abc"), having("abc")


class AskingLeader(Leader):
    """The home is down, and each service waits for a node. `check` answers for the nodes' paths."""

    def __init__(self, check, *objects, **of_last_task):
        services = [one for one in objects if isinstance(one, type(PLAIN))]
        tasks = [made for one in services for made in (ended(of=one, **of_last_task), task("", of=one))]
        super().__init__(ON_B, A_DOWN, node("b", "data.copy"), *objects, *tasks)
        self._check = check

    async def ask(self, node_id, method, request, kind):
        if kind is CheckTaskResponse:
            asked = changed(task(), spec__container__mounts=request.mounts)
            return await self._check(self.store.nodes.get(node_id), asked)
        return await super().ask(node_id, method, request, kind)


@cases(
    local_bind=("a", "bind source /srv, which is not on a network", LOCAL, {}, WITH_BIND),
    shared_bind=("b", "", SHARED, {}, WITH_BIND),
    disposable_bind=("b", "", LOCAL, {}, DISPOSABLE),
    lacking_source=("a", "create on b each path that it lacks", having("a"), {}, DISPOSABLE),
    read_source=("b", "", LOCAL, {}, service("db", COPIED, "/srv,ro")),
    file_of_the_node=("b", "", LOCAL, {}, service("db", COPIED, "/etc/localtime")),
    device=("a", "whose device is a path on a", LOCAL, {}, WITH_DEVICE),
    written_volume=("a", "its image's VOLUME /home", LOCAL, WRITTEN, PLAIN),
    disposable_volume=("b", "", LOCAL, WRITTEN, changed(PLAIN, spec__lost_after__duration=15)),
    bind_of_a_reader=("b", "", LOCAL, {}, PLAIN, READER),
    bind_of_a_writer=("a", "dump.1 also needs bind source /srv", LOCAL, {}, PLAIN, WRITER),
    volume_of_a_reader=(
        "b", "", LOCAL, {}, PLAIN, service("dump", "data,ro", "own"), home(name="own", writers=["dump"]),
    ),
    volume_of_a_writer=(
        "a", "volume own, which would stay on a", LOCAL, {}, PLAIN, service("dump", "data", "own"),
        home(name="own", writers=["dump"]),
    ),
    other_copy=(
        "c", "", having("abc", local="b"), {}, service("db", COPIED.replace("=2", "=3"), "/srv"),
        home(copies=[copy_on("b", age=0), copy_on("c", age=0)]), node("c", "data.copy"),
    ),
)  # fmt: skip
@on_virtual_time
async def test_a_copy_is_promoted_only_where_the_tasks_find_all_their_data(expected, given):
    leader = AskingLeader(given[1], *given[3:], **given[2])
    async with running(leader.copies):
        await asyncio.sleep(12)
        assert leader.home.node_id == expected, leader.home.copy_trouble
        assert given[0] in leader.home.copy_trouble
        assert bool(leader.renames) == (expected != "a")
        if expected == "a":
            await put(leader.store, node("a", "data", "own"))
            assert all("a" in one.node_ids for one in homes.bindings(leader.store.tasks.get("db@"), leader.store))


@cases(
    may_return=("--lost-after 15s", WITH_BIND),
    given_up=("", DISPOSABLE),
    removed=("", WITH_BIND, NO_NODE_A),
    reader=("", PLAIN, READER),
)
@on_virtual_time
async def test_a_user_cannot_strand_a_service_whose_node_may_return(expected, given):
    leader = AskingLeader(LOCAL, *given)
    assert says(await refusal_of(leader.promote()), expected)
    assert leader.home.node_id == ("a" if expected else "b")


def test_a_cache_on_the_former_home_does_not_hold_the_task():
    db = service("db", "cache,on-loss=empty", COPIED)
    store = store_with(db, node("a", "cache"), home(name="cache"), node("b", "data"), home("b"))
    assert [one.node_ids for one in homes.bindings(task("", of=db), store)] == [("b",)]


@cases(
    local=("because bind source /srv stays", LOCAL, None, WITH_BIND),
    shared=("", SHARED, None, WITH_BIND),
    shared_on_some=("", having("abc", local="a"), None, WITH_BIND),
    no_answer=("", having("abc", local="abc", slow="c"), None, WITH_BIND),
    created=("/missing stays", LOCAL, None, service("db", COPIED, "/missing,bind-create-src")),
    created_on_a_share=("", SHARED, None, service("db", COPIED, "/missing,bind-create-src")),
    own_lost_after=("", LOCAL, None, DISPOSABLE),
    device=("the device of volume path", SHARED, None, WITH_DEVICE),
    promoted_by_hand=("", LOCAL, None, service("db", "data,copies=2", "/srv")),
    deployed=("", LOCAL, WITH_BIND, WITH_BIND),
    added_bind=("/srv stays", LOCAL, PLAIN, WITH_BIND),
    added_failover=("/srv stays", LOCAL, service("db", "data", "/srv"), WITH_BIND),
    reader=("", LOCAL, None, READER),
    other_writer=("the copy of volume data", LOCAL, None, WRITER),
)
@on_virtual_time
async def test_a_service_that_could_never_fail_over_is_refused(expected, given):
    check, before, after = given
    store = store_with(before or PLAIN)
    assert says(await failovers.refusal(before and before.spec, after.spec, [after.spec], store, check), expected)


@cases(
    local=("bind source /srv stays", LOCAL, WITH_BIND, {}),
    shared=("", SHARED, WITH_BIND, {}),
    own_lost_after=("", LOCAL, DISPOSABLE, WRITTEN),
    written_volume=("VOLUME /home stays", LOCAL, PLAIN, WRITTEN),
    no_failover=("", LOCAL, service("db", "data", "/srv"), WRITTEN),
)
@on_virtual_time
async def test_status_names_a_deployed_service_that_cannot_fail_over(expected, given):
    check, db, fields = given
    store = store_with(db, task(of=db, **fields))
    async with running(BindTracker(store, CLOCK, check)):
        problems = await found(store, NOW, "failover-blocked")
    assert says("".join(problem.text for problem in problems), expected)
    assert not any("give its mount" in problem.fix for problem in problems)


@cases(writer=(1, WRITER), reader=(0, READER))
@on_virtual_time
async def test_status_names_a_writer_once_another_service_makes_the_volume_fail_over(expected, given):
    store = store_with(given[0], task(of=given[0]))
    async with running(BindTracker(store, CLOCK, LOCAL)):
        assert not await found(store, NOW, "failover-blocked")
        await put(store, PLAIN)
        await asyncio.sleep(1)
        # Without a lease of its own, the writer would still keep the volume from failing over.
        problems = await found(store, NOW, "failover-blocked")
        assert ["give its mount of volume data" in problem.fix for problem in problems] == [True] * expected


@cases(failed_over=(True, home("b"), node("b", "data")), same_node=(False, home(), node("b")))
@on_virtual_time
async def test_status_tells_a_reader_that_a_failover_has_left_behind_how_to_run_again(expected, given):
    waiting = task("", of=READER)
    waiting.bind_search.SetInParent()
    store = store_with(PLAIN, READER, A_DOWN, *given, ended(of=READER), waiting)
    (problem,) = await found(store, NOW, "bind-source-missing")
    assert ("flota volume move data a" in str(problem.fix)) == expected
