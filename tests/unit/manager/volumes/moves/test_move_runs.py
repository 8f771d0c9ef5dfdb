"""The choice of a move's target, and the calls that nodes get during a move."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest

from flota.manager.operations import Operations
from flota.manager.volumes.handover.groups import group_of
from flota.manager.volumes.moves.loop import Moves
from flota.manager.volumes.moves.nodes import CalledTransferNodes
from flota.manager.volumes.moves.service import VolumeMoves
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import FailedPrecondition, Unavailable, error_of
from flota.specs.messages.error_reasons import Reason
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import VolumeMove
from flota.v1.volume_transfers_pb2 import (
    CancelVolumeMoveRequest,
    CheckTaskResponse,
    ListVolumeMovesRequest,
    MeasureVolumesResponse,
    MoveVolumeRequest,
    PassProgress,
    ReceiveVolumeMessage,
    ReceiveVolumeRequest,
    SendVolumeRequest,
)
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.volumes.objects import (
    ARRIVED,
    CLOCK,
    DB,
    DOWN,
    DRAINED,
    NFS,
    NO_DB,
    NO_HOME,
    NO_NODE_A,
    NOW,
    PAUSED,
    RUNNING,
    SHUTDOWN,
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
    store_with,
    task,
    volume,
)

A_DRAINED, AGENT = node("a", "data", **DRAINED), service("agent", "data,ro", replicas=None)


class Leader:
    """The controller and its service. It also answers for the nodes: the volume has 100 bytes, and as many are free."""

    def __init__(self, *objects, **measured):
        set_caller(Caller(Kind.CALLER_LOCAL))
        self.store, self.measured = store_with(*objects), measured
        self.moves = Moves(self.store, CLOCK, self, Random(0))
        self.service = VolumeMoves(Operations(self.store, CLOCK, Random(0)), self.moves)
        self.calls, self.failing, self.durations, self.users = [], set(), [], []

    def _called(self, call):
        self.calls.append(call)
        if call in self.failing:
            raise Unavailable(f"no {call}")

    async def measure(self, node_id, names):
        volumes = {name: {"bytes": 100, "files": 2, "epoch": 1, "serial": 8} for name in names if node_id == "a"}
        answer = MeasureVolumesResponse(volumes=volumes, free_bytes=100, free_files=2)
        return changed(answer, **self.measured.get(node_id, {}))

    async def check_task(self, target, checked):
        # Only a node with the volume `conf` has the paths that tasks need.
        if all(volume.name != "conf" for volume in target.description.volumes):
            raise FailedPrecondition("no such path")
        sources = (mount.source for mount in checked.spec.container.mounts)
        return CheckTaskResponse(shared_sources=[source for source in sources if source != "/local"])

    async def fetch_image(self, node_id, future):
        self._called(f"image on {node_id}")

    @asynccontextmanager
    async def transfer(self, target_id, request, bytes_per_second):
        async def run_pass(serial):
            self._called("last pass" if serial > MOVE_SERIALS else "pass")
            seconds = self.durations.pop(0) if self.durations else 0
            for part in (1, 2):
                await asyncio.sleep(seconds / 2)
                yield PassProgress(seen_bytes=50 * part, seen_files=part, sent_bytes=5 * part, users=self.users)

        yield run_pass

    async def adopt(self, node_id, request):
        self._called(f"adopt on {node_id}")
        await put(self.store, node(node_id, request.name))
        return "data.diverged-0"

    async def retire(self, node_id, request):
        assert (request.serial > MOVE_SERIALS) == request.undo
        self._called(f"{'undo' if request.undo else 'retire'} on {node_id}")

    async def plan(self, only=""):
        return await self.moves.plan(group_of(self.home, self.store), self.store.nodes.get(only))

    async def begin(self, **request):
        return await self.service.MoveVolume(MoveVolumeRequest(**{"name": "data", "node": "b"} | request), None)

    async def listed(self, **request):
        return list((await self.service.ListVolumeMoves(ListVolumeMovesRequest(**request), None)).moves)

    @property
    def home(self):
        return self.store.volume_homes.get("data")


def using(**use):
    return {"volumes": {"data": use}}


def reserving(name, source):
    return service(name, source, spec__task__resources__reservations__memory_bytes=1 << 30)


BIG, BIG_WEB = reserving("db", "data"), reserving("web", "logs")
ONE_GIB = node("b", description__resources__memory_bytes=1 << 30)
COMING = home("c", "logs", writers=["web"], move=move(id="other", source_id="c"))
WITH_CONF, CONF_ON_A = service("db", "data", "conf,ro"), node("a", "data", "conf")
RESERVED_B = node("b", spec__reserved_for="db")
ADMITTED = service(where="node.reserved-for==db")
TOGETHER = service(where="service.db==same-node")
FOLLOWER = service("b-web", "data,ro", where="service.db==same-node")
SECOND_FOLLOWER = service("a-proxy", "data,ro", where="service.b-web==same-node")
ONE_PER_NODE = service("db", "data", spec__task__placement__max_replicas=1)
WITH_GPU = service("web", "logs", spec__task__resources__reservations__generic=[{"kind": "gpu", "count": 1}])
BIG_JOB = changed(reserving("dump", "data,ro"), spec__replicated_job={})
COPY_ON_B = {"copies": {"data": {"bytes": 100, "files": 2}}, "free_bytes": 0, "free_files": 0}


LOCAL = service("db", "data", "/local")


@cases(
    fits=("", {}, home(copies=[copy_on("c")], move=move(size_bytes=100))),
    other_home=("home of another volume", {}, home("b", id="other", writers=[])),
    paused=("b: ", {}, NO_DB, node("b", **PAUSED)),
    excluded=("b: db.1: ", {}, service(where="node.id!=b")),
    reserved_for_it=("", {}, RESERVED_B, ADMITTED, task(of=ADMITTED)),
    reserved_for_it_without_task=("", {}, RESERVED_B, ADMITTED),
    reserved_and_unused=("", {}, RESERVED_B, NO_DB),
    reserved_for_others=("b: db.1: it is reserved", {}, RESERVED_B, task()),
    reserved_for_others_without_task=("b: db.1: it is reserved", {}, RESERVED_B),
    reserved_for_one_user=("b: web.1: it is reserved", {}, RESERVED_B, ADMITTED, service("web", "data,ro")),
    reserved_and_paused=("b: its availability is pause", {}, changed(RESERVED_B, **PAUSED), ADMITTED),
    other_platform=("the image is for", {}, service(spec__task__placement__platforms=[{"os": "windows"}])),
    beside_itself=("", {}, TOGETHER, task(of=TOGETHER)),
    beside_other_replica=("wants to be beside", {}, TOGETHER, task(of=TOGETHER), task("c", of=TOGETHER, slot=2)),
    chain_of_followers=("", {}, task(), FOLLOWER, task(of=FOLLOWER), SECOND_FOLLOWER, task(of=SECOND_FOLLOWER)),
    followed_is_stopped=("b-web.1: the service it wants", {}, FOLLOWER, task(of=FOLLOWER)),
    followed_is_too_large=("b: db.1: ", {}, task(of=BIG), FOLLOWER, task(of=FOLLOWER)),
    other_member=("it has 1 already", {}, task(of=ONE_PER_NODE), task("b", of=ONE_PER_NODE, slot=2)),
    job_ends_first=("", {}, BIG_JOB, task(of=BIG_JOB, job_iteration={})),
    job_is_pending=("b: dump.1: ", {}, BIG_JOB, task("", of=BIG_JOB, job_iteration={})),
    other_move_lacks_a_resource=("", {}, WITH_GPU, COMING),
    too_small=("b: db.1: ", {}, task(of=BIG)),
    too_small_without_task=("", {}, BIG),
    large_enough=("", {}, task(of=BIG), ONE_GIB, home(move=move())),
    memory_promised=("b: db.1: ", {}, task(of=BIG), ONE_GIB, BIG_WEB, COMING),
    other_move_does_not_fit=("", {}, BIG_WEB, COMING),
    path=("db.1: no such path", {}, service("db", "data", "/srv")),
    device=("a path on a", {}, service("db", "data", "conf,volume-opt=device=/srv"), CONF_ON_A),
    left_behind=("also needs volume conf", {}, WITH_CONF, CONF_ON_A),
    on_both=("", {}, WITH_CONF, CONF_ON_A, node("b", "conf")),
    on_neither=("", {}, WITH_CONF),
    moves_along=("", {}, service("db", "data,ro")),
    cache=("", {}, service("db", "data", "conf,ro,on-loss=empty"), CONF_ON_A),
    per_node=("", {}, service("db", "data,ro", "conf", replicas=2), CONF_ON_A),
    affinity=("also needs volume conf", {}, service("db", "data,ro", "conf,affinity=node", replicas=2), CONF_ON_A),
    created_share=(
        "also needs volume conf",
        {},
        service("db", "data", "conf"),
        node("a", "data", volume("conf", options=NFS)),
    ),
    missing=("a: it has no volume data", {"a": {"volumes": {}}}),
    source_obstacle=("a: a disk", {"a": using(obstacle="a disk")}),
    container=("used by container or backup x", {"a": using(users=["x"])}),
    own_users=("", {"a": using(users=["db@a", "agent@a"])}, task(), AGENT, task(of=AGENT)),
    other_service=("used by service old", {"a": using(users=["old@a"])}, task(of=service("old"))),
    swapped=("goes on from a copy", {}, node("a", volume(created_at=5)), home(copies=[copy_on("c")])),
    behind=("older there than its copy", {}, home(copies=[copy_on("c", 9)])),
    target_obstacle=("b: a disk", {"b": using(obstacle="a disk")}),
    target_in_use=("which container x uses", {"b": using(users=["x"])}),
    target_read=("", {"b": using(users=["agent@b"])}, AGENT, task("b", of=AGENT)),
    no_space=("too little room", {"b": {"free_bytes": 99}}),
    kept_state=("it keeps data.diverged-1: ", {"b": {"free_bytes": 99}}, node("b", "data.diverged-1")),
    no_inodes=("2 inodes needed", {"b": {"free_files": 1}}),
    space_promised=("too little room", {}, changed(COMING, move__size_bytes=1)),
    space_already_used=("", {}, changed(COMING, move__size_bytes=1, move__phase=ARRIVED)),
    overwrites_copy=("", {"b": COPY_ON_B}),
    keeps_copy=("too little room", {"b": COPY_ON_B}, home(copies=[copy_on("b")])),
    clones_copy=("", {"b": COPY_ON_B | {"has_reflinks": True}}, home(copies=[copy_on("b")])),
    local_directory=("/local, which is not on a network file system", {}, LOCAL, task(of=LOCAL), node("b", "conf")),
    device_on_both=(
        "",
        {},
        service("db", "data", "conf,volume-opt=device=/srv"),
        CONF_ON_A,
        node("b", "conf"),
    ),
    declared_share=("", {}, service("db", "data", "conf,ro,volume-opt=type=nfs"), CONF_ON_A),
    recorded_copy_is_gone=("", {}, home(copies=[copy_on("b")])),
)
@on_virtual_time
async def test_a_move_is_planned_only_if_the_data_and_its_tasks_fit(expected, given):
    assert says(await refusal_of(Leader(*given[1:], **given[0]).plan("b")), expected)


@cases(
    equal=("b", {}),
    full=("c", {"b": {"free_bytes": 0}}),
    former_copy=("c", {}, node("c", "data.copy")),
    only_copy=("c", {}, home(copies=[copy_on("b")])),
    two_copies=("b", {}, home(copies=[copy_on("b"), copy_on("c")])),
    one_failure=("b", {}, home(move=move(failures=1))),
    two_failures=("c", {}, home(move=move(failures=2))),
    failed_start=("c", {}, home(move=move(start_failure="exit 1"))),
    other_arrival=("c", {}, COMING),
    finished_arrival=("b", {}, changed(COMING, move__phase=VolumeMove.PHASE_DONE)),
    unrelated_volume=("b", {}, node("c", "logs")),
    stopped_and_large=("c", {}, BIG, node("c", description__resources__memory_bytes=1 << 30)),
    stopped_and_too_large=("b", {}, BIG),
    stopped_member=("c", {}, home("b", "data2")),
    stopped_stranger=("b", {}, home("b", "data2", writers=["web"])),
)
@on_virtual_time
async def test_the_best_target_is_chosen(expected, given):
    planned = await Leader(cluster(spec__volume_move_rate=7), *given[1:], **given[0]).plan()
    assert (planned.target_id, planned.size_bytes, planned.bytes_per_second) == (expected, 100, 7)


UNUSED_TWICE = NO_HOME, NO_DB, node("c", "data")


@cases(
    too_slow=("at least 64k", {"bytes_per_second": 1}),
    unknown=("no such volume: logs", {"name": "logs"}),
    wrong_source=("no such volume on c", {"from_node": "c"}),
    no_home=("has no home", {}, NO_HOME),
    ambiguous=("each of a, c", {}, *UNUSED_TWICE),
    named_source=("", {"from_node": "a"}, *UNUSED_TWICE),
    removed=("which was removed", {}, NO_NODE_A),
    already_there=("", {"node": "a"}),
    repeated=("", {}, home(move=move())),
    other_target=("being moved to b", {"node": "c"}, home(move=move()), node("c", **PAUSED)),
    returning=("being moved to b", {}, home(move=move(returning=True))),
    returning_from_there=("being moved to b", {"node": "a"}, home(move=move(returning=True))),
)
@on_virtual_time
async def test_a_request_for_a_move_is_checked(expected, given):
    assert says(await refusal_of(Leader(*given[1:]).begin(**given[0])), expected)


@on_virtual_time
async def test_a_move_reports_its_progress_and_leaves_a_copy():
    leader = Leader(service("db", "data,copies=2"), home("c", "logs"), home(move=move(VolumeMove.PHASE_FAILED)))
    leader.durations = [10, 100]
    async with running(leader.moves):
        begun = (await leader.begin(bytes_per_second=1 << 20)).move
        for progressed in (1, 6):
            await asyncio.sleep(3)
            assert round(leader.moves.progress_times()[begun.id] - NOW) == progressed
        assert [len(await leader.listed(leaving_node_id=name)) for name in "ab"] == [1, 0]
        await asyncio.sleep(120)
        [status] = await leader.listed()
        assert (leader.moves.progress_times(), await leader.listed(name="logs")) == ({}, [])
    assert leader.calls == ["pass", "last pass", "adopt on b", "retire on a"]
    assert (status.volumes, status.source_hostname, status.target_hostname) == (["data"], "a", "b")
    assert (status.move.phase, status.move.bytes_per_second) == (VolumeMove.PHASE_DONE, 1 << 20)
    assert (status.pass_number, status.sent_bytes, status.set_aside) == (2, 20, ["data.diverged-0"])
    assert status.progress == PassProgress(seen_bytes=100, seen_files=2, sent_bytes=10)
    assert [recorded.node_id for recorded in leader.home.copies] == ["a"]


@cases(
    short=(1, 0.2), shrinking=(3, 8, 4, 0.2), steady=(2, 8, 7), endless=(8, *(2**power for power in range(9, 0, -1)))
)
@on_virtual_time
async def test_the_task_runs_until_more_passes_would_not_help(expected, given):
    leader = Leader(home(move=move()), task())
    leader.durations = list(given)
    async with running(leader.moves):
        await asyncio.sleep(sum(given))
    assert (leader.calls, leader.home.move.phase) == (["image on b", *["pass"] * expected], STOPPING)


@cases(
    lan=(("a", 1), False, [1, 2], "timed out"),
    slow_line=(("b", 15), True, range(1, 15), "timed out"),
    no_further=(("a", 11), True, [1] * 99, "timed out"),
    refused=(("a", 1), True, [1, 2], "garbled", Reason.RECEIVER_FAILED),
)
@on_virtual_time
async def test_a_move_on_a_slow_line_resumes_while_its_attempts_get_further(expected, given):
    @asynccontextmanager
    async def transfer(*arguments):
        async def run_pass(serial):
            reached = next(positions, 0)
            yield PassProgress(seen_bytes=reached, sent_bytes=5, is_slow_line=is_slow_line)
            shown.extend(progress.sent_bytes for progress in leader.moves.transfers())
            if reached:
                raise error_of(Unavailable.code.value[0], *given[2:])

        leader.calls.append("transfer")
        yield run_pass

    is_slow_line, positions, shown = given[0], iter(given[1]), []
    leader = Leader(home(move=move()), task(""))
    leader.transfer = transfer
    async with running(leader.moves):
        await asyncio.sleep(100)
    assert (leader.home.node_id, leader.calls.count("transfer")) == expected
    assert shown[:2] == ([5, 10][: expected[1]] if is_slow_line else [])


@cases(
    missing=((VolumeMove.PHASE_FAILED, 1), [FailedPrecondition] * 99, 30),
    no_registry=((VolumeMove.PHASE_FAILED, 10), [Unavailable] * 99, 200),
    interrupted=((STOPPING, 4), [Unavailable] * 3, 30),
)
@on_virtual_time
async def test_a_move_on_a_slow_line_fails_if_the_target_gets_no_image(expected, given):
    @asynccontextmanager
    async def transfer(*arguments):
        async def run_pass(serial):
            await asyncio.sleep(1)
            yield PassProgress(seen_bytes=1, sent_bytes=1, is_slow_line=True)

        leader.calls.append("transfer")
        yield run_pass

    async def fetch_image(*arguments):
        await asyncio.sleep(5)
        if kind := next(errors, None):
            raise kind("no image")

    leader, errors = Leader(home(move=move()), task()), iter(given[0])
    leader.transfer, leader.fetch_image = transfer, fetch_image
    async with running(leader.moves):
        await asyncio.sleep(given[1])
    assert (leader.home.move.phase, leader.calls.count("transfer")) == expected


@cases(
    short=(VolumeMove.PHASE_COPYING, "b", 50, []),
    long=(VolumeMove.PHASE_FAILED, "b", 70, []),
    source=(VolumeMove.PHASE_COPYING, "a", 50, []),
    failover=(VolumeMove.PHASE_FAILED, "a", 25, [copy_on("b")]),
)
@on_virtual_time
async def test_a_move_on_a_slow_line_waits_for_a_node_unless_a_failover_needs_the_target(expected, given):
    @asynccontextmanager
    async def transfer(*arguments):
        async def run_pass(serial):
            yield PassProgress(seen_bytes=1, sent_bytes=1, is_slow_line=True)
            await asyncio.Event().wait()

        yield run_pass

    node_id, outage, copies = given
    leader = Leader(home(move=move(), copies=copies), task())
    leader.transfer = transfer
    async with running(leader.moves):
        await asyncio.sleep(100)
        await put(leader.store, node(node_id, "data", state=DOWN))
        await asyncio.sleep(outage)
        await put(leader.store, node(node_id, "data"))
        await asyncio.sleep(100)
    assert leader.home.move.phase == expected


@cases(
    slow_line=(STOPPING, True, Unavailable("node b cannot be reached at the moment")),
    lan=(VolumeMove.PHASE_FAILED, False, Unavailable("node b cannot be reached at the moment")),
)
@on_virtual_time
async def test_a_new_leader_waits_for_the_nodes_of_a_move_only_on_a_slow_line(expected, given):
    @asynccontextmanager
    async def transfer(*arguments):
        async def run_pass(serial):
            yield PassProgress(seen_bytes=1, sent_bytes=1, is_slow_line=is_slow_line)
            await asyncio.Event().wait()

        yield run_pass

    async def measure(*arguments):
        del successor.measure
        raise error

    is_slow_line, error = given
    former = Leader(home(move=move()), task())
    former.transfer = transfer
    async with running(former.moves):
        await asyncio.sleep(10)
    successor = Leader(home(move=former.home.move), task())
    successor.measure = measure
    async with running(successor.moves):
        await asyncio.sleep(10)
    assert successor.home.move.phase == expected


@cases(
    image=(("a", "b cannot get image", []), ["image on b"], []),
    adoption=(("a", "no adopt on b", ["last pass", "adopt on b", "undo on b"]), ["adopt on b"], []),
    stall=(("a", "no progress for 60 s", ["last pass"]), [], [200, 200]),
    retirement=(
        ("b", "a keeps an outdated data", ["last pass", "adopt on b", *["retire on a"] * 3]),
        ["retire on a"],
        [],
    ),
)
@on_virtual_time
async def test_a_failed_call_leaves_one_home(expected, given):
    leader = Leader(home(move=move()), task(""), service("db", "data,copies=2"))
    leader.failing, leader.durations = map(list, given)
    async with running(leader.moves):
        await asyncio.sleep(500)
    node_id, error, last_calls = expected
    assert (leader.home.node_id, leader.calls[2:], list(leader.home.copies)) == (node_id, last_calls, [])
    assert error in leader.home.move.error


@pytest.mark.parametrize(
    ("end", "error"), [("release", ""), ("cancel", "cancelled"), ("exclude", "cannot take it"), ("down", "b is down")]
)
@on_virtual_time
async def test_no_task_stops_while_a_backup_uses_the_volume(end, error):
    leader = Leader(home(move=move(STOPPING)), task())
    leader.users = ["x"]
    async with running(leader.moves):
        assert (await leader.listed())[0].waits_for == "container or backup x to let go of the volume"
        if end == "cancel":
            cancel = partial(leader.service.CancelVolumeMove, CancelVolumeMoveRequest(name="data"), None)
            assert (await cancel()).move.phase == VolumeMove.PHASE_FAILED
            assert "is not being moved" in await refusal_of(cancel())
        elif end != "release":
            await put(leader.store, node("b", state=DOWN) if end == "down" else task(of=service(where="node.id==a")))
        leader.users = []
        await asyncio.sleep(10)
        assert error or (await leader.listed())[0].waits_for == "db.1 to stop"
    assert says(leader.home.move.error, error)
    assert leader.store.tasks.get("db@a").desired_state == (RUNNING if error else SHUTDOWN)


@cases(
    drain=(VolumeMove.CAUSE_DRAIN, A_DRAINED),
    constraint=(VolumeMove.CAUSE_CONSTRAINTS, task("", of=service(where="node.id==b"))),
    eviction=(VolumeMove.CAUSE_CONSTRAINTS, task(evicted="too little memory")),
    new_service=(VolumeMove.CAUSE_DRAIN, task(""), A_DRAINED),
)
@on_virtual_time
async def test_an_event_begins_a_move_at_once(expected, given):
    leader = Leader(NO_DB, *given[1:])
    async with running(leader.moves):
        await put(leader.store, DB, given[0])
        await asyncio.sleep(1)
    assert (leader.home.move.cause, leader.home.move.target_id) == (expected, "b")


@cases(full=((4, "b"),), no_node=((1, ""), service(where="node.id==a")))
@on_virtual_time
async def test_a_drain_retries_with_backoff_and_forgets_its_failure_when_it_ends(expected, given):
    leader = Leader(A_DRAINED, home(name="unused"), *given, b={"free_bytes": 0}, c={"free_bytes": 0})
    assert [status.waits_for for status in await leader.listed(leaving_node_id="a")] == ["its turn"]
    async with running(leader.moves):
        await asyncio.sleep(14)
        [status] = await leader.listed(leaving_node_id="a")
        assert (status.move.failures, status.move.target_id) == expected
        await put(leader.store, node("a", "data"))
        await asyncio.sleep(0.5)
    assert not leader.home.HasField("move")


@on_virtual_time
async def test_a_new_leader_asks_whether_the_task_still_runs_before_it_finishes_a_move():
    arrived = home("b", epoch=2, move=move(ARRIVED, stopped=[{"service_id": "db", "slot": 1}]))
    leader = Leader(arrived, node("b", "data"), task("b", running_since=NOW))
    async with running(leader.moves):
        await asyncio.sleep(5)
        assert leader.store.tasks.get("db@b").confirmation_asked_at.seconds == NOW + 5
        await put(leader.store, task("b", running_since=NOW, confirmed_until=NOW + 5))
        await asyncio.sleep(1)
    assert (leader.calls, leader.home.move.phase) == (["retire on a"], VolumeMove.PHASE_DONE)


@on_virtual_time
async def test_a_move_back_cannot_be_cancelled_and_needs_no_registry():
    leader = Leader(home(move=move(STOPPING, returning=True)), task(), node("b", **DRAINED))
    async with running(leader.moves):
        assert await refusal_of(leader.service.CancelVolumeMove(CancelVolumeMoveRequest(name="data"), None))
        assert len(await leader.listed(leaving_node_id="b")) == 1
    assert (leader.calls, leader.store.tasks.get("db@a").desired_state) == (["pass"], SHUTDOWN)


@cases(drain_ends=("", node("a", "data")), manual_move=("move", home(move=move())))
@on_virtual_time
async def test_no_move_begins_whose_cause_has_passed_during_its_planning(expected, given):
    async def measure_slowly(*arguments):
        await asyncio.sleep(1)
        return await Leader.measure(leader, *arguments)

    leader = Leader(A_DRAINED)
    leader.measure = measure_slowly
    async with running(leader.moves):
        await put(leader.store, *given)
        await asyncio.sleep(2)
    assert leader.home.move.id == expected


@pytest.mark.parametrize(
    ("failure", "reason", "suffix"),
    [
        ("", "", ""),
        ("garbled", Reason.PEER_CLOSED, ""),
        ("full", "", "; at the target: full"),
    ],
)
@on_virtual_time
async def test_a_failed_pass_names_the_receivers_own_error(failure, reason, suffix):
    async def call(node_id, method, requests):
        first = await anext(requests)
        if node_id == "b":
            yield ReceiveVolumeMessage(peer={"port": 7}).SerializeToString()
            await asyncio.sleep(0.1 if failure else 60)
            raise error_of(Unavailable.code.value[0], failure, reason)
        assert SendVolumeRequest.FromString(first) == SendVolumeRequest(
            name="data", peer={"port": 7}, bytes_per_second=5, serial=9
        )
        for done in (False, True):
            yield PassProgress(done=done).SerializeToString()

    nodes = CalledTransferNodes(SimpleNamespace(call=call), None)
    async with nodes.transfer("b", ReceiveVolumeRequest(name="data", sender_node_id="a"), 5) as run_pass:
        assert [progress.done async for progress in run_pass(9)] == [False, True]
        assert await refusal_of(anext(run_pass(9))) == f"a node has ended the transfer{suffix}"


@cases(first_pass=("", False), last_pass=("no progress for 60 s", True))
@on_virtual_time
async def test_only_the_last_pass_may_not_stall_after_it_has_begun(expected, given):
    async def run_pass(serial):
        yield PassProgress(seen_files=1)
        await asyncio.sleep(100 if bool(serial) == given[0] else 0)

    leader = Leader(home(move=move()))
    leader.transfer = lambda *_: nullcontext(run_pass)
    async with running(leader.moves):
        await asyncio.sleep(110)
    assert says(leader.home.move.error, expected)
    assert leader.home.node_id == ("a" if expected else "b")


@on_virtual_time
async def test_a_repeated_report_is_no_progress():
    async def run_pass(serial):
        while True:
            yield PassProgress(seen_files=1)
            await asyncio.sleep(5)

    leader = Leader(home(move=move()))
    leader.transfer = lambda *_: nullcontext(run_pass)
    async with running(leader.moves):
        await asyncio.sleep(20)
        assert round(leader.moves.progress_times()["move"]) == NOW


@on_virtual_time
async def test_a_volume_without_a_home_moves():
    leader = Leader(NO_HOME, NO_DB)
    async with running(leader.moves):
        await leader.begin()
        await asyncio.sleep(1)
    assert [stored.node_id for stored in leader.store.volume_homes] == ["b"]


@on_virtual_time
async def test_a_drain_without_a_target_reports_its_latest_obstacle():
    leader = Leader(A_DRAINED, node("b", **PAUSED), node("c", **PAUSED))
    async with running(leader.moves):
        await put(leader.store, Without(node("b")), Without(node("c")))
        await asyncio.sleep(10)
    assert leader.home.move.error == "there is no other node"
