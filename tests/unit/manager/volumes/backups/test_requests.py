"""What the leader asks of which node for backups, restores, restore tests and searches."""

import asyncio
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest

from flota.manager.operations import Operations
from flota.manager.volumes.backups.calls import BackupCalls
from flota.manager.volumes.backups.finder import Finder, restore_request
from flota.manager.volumes.backups.in_place import InPlaceRestores
from flota.manager.volumes.backups.jobs import BackupJobs, Cause
from flota.manager.volumes.backups.loop import BackupLoop, RestoreTestLoop
from flota.manager.volumes.backups.restore_tests import RestoreTests
from flota.manager.volumes.backups.search import BackupLookup, BackupSearches
from flota.manager.volumes.backups.series import Series, planned
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import FailedPrecondition, PermissionDenied, Unavailable
from flota.specs.access.ownership import STACK
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.backups_pb2 import (
    BackupLocation,
    BackUpRequest,
    BackupSnapshot,
    BackupStatus,
    BackupTarget,
    ListBackupsResponse,
    RemoveBackupsRequest,
    RestoreSnapshotRequest,
    RestoreVolumeRequest,
    RunTestMessage,
    RunTestRequest,
    UndoRestoreRequest,
    VerifyRequest,
)
from flota.v1.objects_pb2 import BackupSearch, Config, Secret
from flota.v1.specs_pb2 import BackupPlan
from flota.v1.users_pb2 import UserRole
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.volumes.objects import (
    ASSIGNED,
    CLOCK,
    DB,
    DOWN,
    DRAINED,
    NFS,
    NO_DB,
    NO_HOME,
    NO_NODE_A,
    NOW,
    RUNNING,
    SHUTDOWN,
    Without,
    cases,
    changed,
    cluster,
    copy_on,
    ended,
    home,
    move,
    node,
    put,
    refusal,
    refusal_of,
    running,
    says,
    service,
    store_with,
    task,
    volume,
)

NAS = BackupTarget(id="nas", name="nas", url="/nas", password_secret="key")
SERVER, USB = changed(NAS, url="s3:nas"), changed(NAS, id="usb", name="usb")
backed_up = partial(service, "db", spec__backups=[{"to": "nas"}])
BOTH = service(
    "db", "data", "logs", spec__backups=[{"to": "nas", "path": f"/{n}", "verify_command": f"check{n}"} for n in "01"]
)
BACKUP = BackupSnapshot(id="first", origin="1970-01-01T00:01:40Z", time={"seconds": 150})
SET = {
    "data": [changed(BACKUP, set_id="1", other_volumes=["logs"])],
    "logs": [BACKUP, changed(BACKUP, id="second", set_id="1")],
}
STATUS = BackupStatus(id=Series(BackupPlan(to="nas"), "data").id, target="nas", volume="data", last=BACKUP, node_id="b")
DATA, LOST, NEW = {"volume": "data"}, node("a"), (NO_HOME, node("a"))
AGENT = service("agent", "data,ro", replicas=None)


class Leader:
    """The leader on node c. It also answers for the nodes, of which `blind` see no backups and `failing` fail."""

    def __init__(self, *objects, backups=None, blind="", failing=""):
        set_caller(Caller(Kind.CALLER_LOCAL))
        self.store = store_with(NAS, Secret(id="key", spec={"annotations": {"name": "key"}}), backed_up(), *objects)
        self.jobs = BackupJobs(self.store, CLOCK, self, "c", None)
        self.calls = BackupCalls(self.jobs, Operations(self.store, CLOCK, Random(0)))
        self.backups, self.blind, self.failing = backups or {"data": [BACKUP]}, blind, failing
        self.requests, self.reports, self.test_error = [], [], ""

    async def ask(self, node_id, method, request, kind):
        if node_id in self.failing:
            raise Unavailable(f"{node_id} fails")
        if kind is ListBackupsResponse:
            return kind(snapshots=None if node_id in self.blind else self.backups.get(request.volume))
        self.requests.append((node_id, request))
        if isinstance(request, RestoreSnapshotRequest):
            self.reports.append(asyncio.create_task(self._report(node_id, request.name)))
        await asyncio.sleep(1)
        return kind()

    async def _report(self, node_id, name):
        await asyncio.sleep(2)
        await put(
            self.store, node(node_id, *self.store.nodes.get(node_id).description.volumes, volume(name, created_at=200))
        )

    async def call(self, node_id, method, requests):
        await self.ask(node_id, method, RunTestRequest.FromString(await anext(requests)), RunTestMessage)
        yield RunTestMessage(outcome={"error": self.test_error}).SerializeToString()

    async def restore(self, node_id="", **request):
        return await self.calls.RestoreVolume(
            RestoreVolumeRequest(**{"name": "data", "location": DATA | {"node_id": node_id}} | request), None
        )

    @property
    def asked_nodes(self):
        return "".join(node_id for node_id, _ in self.requests)


@cases(
    holder=("a", {}),
    named=("b", {"node_id": "b"}),
    last_backup=("b", {}, STATUS),
    other_series=("a", {}, changed(STATUS, volume="logs"), changed(STATUS, id="2", target="usb"), USB),
    down=("c", {}, node("a", "data", state=DOWN)),
    drained_with_directory=("a", {}, node("a", "data", **DRAINED)),
    drained_with_server=("c", {}, node("a", "data", **DRAINED), SERVER),
    unknown_node=("node z not found", {"node_id": "z"}),
    no_target=("the swarm has no backup target", {}, Without(NAS)),
    two_targets=("no backup target is named", {}, DB, USB),
    template=("invalid volume name", {"volume": "{{.Task.Slot}}"}),
)
@on_virtual_time
async def test_a_repository_is_opened_by_a_node_that_can_see_it(expected, given):
    leader = Leader(*given[1:])
    error = await refusal_of(
        leader.calls.RemoveBackups(RemoveBackupsRequest(location=DATA | given[0], ids=["fi"]), None)
    )
    assert (error or leader.asked_nodes).startswith(expected)
    assert [request.ids for _, request in leader.requests] == ([] if error else [["first"]])


PAUSE = {"pause": {"seconds": 9}}


@cases(
    planned=(PAUSE | {"after": "x"}, PAUSE | {"after": "x"}, {}),
    live=({"live": True}, PAUSE, {"live": True}),
    paused=(PAUSE, {"live": True}, PAUSE),
    command=({"before": "y", "after": "x"}, {"after": "x"}, {"before": "y"}),
)
@on_virtual_time
async def test_the_options_of_a_manual_backup_override_the_plan(expected, given):
    leader = Leader(service(spec__backups=[{"to": "nas"} | given[0]]), task())
    backup = asyncio.create_task(leader.calls.BackUp(BackUpRequest(location=DATA, options=given[1]), None))
    await put(leader.store, STATUS)
    await asyncio.sleep(0.5)
    assert (await leader.calls.ListBackupStatuses(None, None)).statuses[0].running
    assert (await backup).target == "nas"
    [(_, request)] = leader.requests
    assert (request.plan, request.task_id, request.scheduled_by) == (BackupPlan(to="nas", **expected), "db@a", "")


@cases(
    no_task=("no task runs", {"after": "x"}),
    contradiction=("live", PAUSE | {"live": True}),
    swapped=("holds another volume", {}, node("a", volume(created_at=5))),
)
@on_virtual_time
async def test_a_backup_that_would_be_wrong_fails(expected, given):
    assert expected in await refusal_of(
        Leader(*given[1:]).calls.BackUp(BackUpRequest(location=DATA, options=given[0]), None)
    )


@cases(
    before=(6, Cause.CHANGE, {"before": "x"}),
    after=(6, Cause.CHANGE, {"after": "x"}),
    no_command=(1, Cause.CHANGE, {}),
    scheduled=(1, Cause.SCHEDULE, {"before": "x"}),
    restore=(6, Cause.SCHEDULE, {}, home(restore__active=True)),
)
@on_virtual_time
async def test_a_backup_waits_for_a_restore_and_then_for_the_task_of_its_commands(expected, given):
    leader = Leader(service(spec__backups=[{"to": "nas"} | given[1]]), *given[2:])
    backup = asyncio.create_task(leader.jobs.back_up(*planned(leader.store).values(), given[0]))
    if not (await asyncio.wait([backup], timeout=5))[0]:
        await put(leader.store, task(), home())
    await backup
    assert round(CLOCK.now() - NOW) == expected
    assert leader.requests[0][1].scheduled_by == ("db" if given[0] is Cause.SCHEDULE else "")


@cases(
    backup=(True, STATUS),
    error=(True, changed(STATUS, last=None, error="down")),
    failed_test=(True, changed(STATUS, last=None, restore_test__error="bad")),
    swarm=(True, changed(STATUS, volume="")),
    nothing=(False, changed(STATUS, last=None)),
    no_target=(False, STATUS, Without(NAS)),
    no_volume=(False, changed(STATUS, only_node_id="b")),
)
@on_virtual_time
async def test_a_status_outlasts_its_plan_while_it_describes_an_existing_volume(expected, given):
    leader = Leader(DB, *given)
    async with running(BackupLoop(leader.jobs)):
        assert (len(leader.store.backup_statuses), leader.requests) == (expected, [])


ON_B = backed_up(where="node.id==b")


@cases(
    lost=([("data", "c", 2)], {}, {}, LOST),
    same_node=([("data", "a", 2)], {"node_id": "a"}, {}, LOST, ON_B),
    node_of_service=([("data", "b", 2)], {}, {}, NO_NODE_A, ON_B),
    node_without_backups=([("data", "c", 2)], {}, {"blind": "b"}, LOST, ON_B),
    forgotten_copy=([("data", "c", 1)], {}, {}, *NEW, node("b", "data.copy")),
    new_name=([("new", "a", 1)], {"name": "new"}, {}, NO_HOME),
    whole_set=([("data", "c", 2), ("logs", "c", 1)], {"whole_set": True}, {"backups": SET}, LOST),
    part_of_set=([("data", "c", 2)], {}, {"backups": SET}, LOST),
    later_namesake=([("data", "c", 2)], {}, {"backups": {"data": [BACKUP, {"id": "empty"}]}}, LOST),
    namesake_of_removed=([("data", "c", 2)], {}, {"backups": {"data": [BACKUP, {"id": "empty"}]}}, NO_NODE_A),
)
@on_virtual_time
async def test_a_restored_volume_gets_a_home_with_its_new_lineage(expected, given):
    leader = Leader(*given[2:], **given[1])
    answer = await leader.restore(**given[0])
    assert [backup.id for backup in (answer.snapshot, *answer.others.values())] == ["first", "second"][: len(expected)]
    assert sorted((stored.name, stored.node_id, stored.epoch) for stored in leader.store.volume_homes) == expected
    assert {stored.lineage.created_at.seconds for stored in leader.store.volume_homes} == {200}


WHOLE, IN_PLACE = {"whole_set": True}, {"whole_set": True, "in_place": True}


@cases(
    no_name=("volume name", {"name": ""}),
    renamed_set=("under their own names", WHOLE | {"name": "new"}),
    renamed_in_place=("under their own names", {"in_place": True, "name": "new"}),
    home_away=("data exists on a", {}, node("a", state=DOWN)),
    member_exists=("logs exists on a", WHOLE, node("a", "logs")),
    part_in_place=("add --set", {"in_place": True}),
    nowhere=("is on no node", IN_PLACE, LOST, node("b", "data")),
    other_node=("is not on that node", IN_PLACE | {"node_id": "b"}),
    ambiguous=("is on a, b", IN_PLACE, home(writers=[]), node("b", "data")),
    member_elsewhere=("of the set is on b", IN_PLACE, home("b", "logs")),
    member_missing=("of the set is missing", IN_PLACE, home("b", "logs", writers=[])),
    share=("has driver options", IN_PLACE, node("a", volume(options=NFS))),
    moving=("being moved or restored", IN_PLACE, home(move=move())),
    other_restore=("being moved or restored", IN_PLACE, home(restore__active=True)),
    several_writers=("flota service stop db", IN_PLACE, service(replicas=2), task()),
    invalid_name=("a/b", {"name": "a/b"}),
    member_has_copy=("logs has a copy on b", WHOLE, LOST, home(name="logs"), node("b", "logs.copy")),
    way_past_a_copy=("(then --in-place can restore a backup)", WHOLE, LOST, node("b", "data.copy")),
)
@on_virtual_time
async def test_a_refused_restore_downloads_nothing(expected, given):
    leader = Leader(*given[1:], backups=SET)
    assert expected in await asyncio.wait_for(refusal_of(leader.restore(**given[0])), 60)
    assert not leader.requests


@on_virtual_time
async def test_a_restore_takes_no_home_if_another_node_has_got_the_volume():
    leader = Leader(node("b", "data"))
    await leader.calls.adopt("data", node("b"), with_home=False)
    assert "another node has got one" in await refusal_of(leader.calls.adopt("data", node("b"), with_home=True))
    assert "has not reported it" in await refusal_of(leader.calls.adopt("data", node("c"), with_home=False))


@pytest.mark.parametrize("event", [ended(of=BOTH), NO_NODE_A], ids=["task stops", "node removed"])
@on_virtual_time
async def test_a_restore_in_place_swaps_the_set_once_after_the_writer_has_stopped(event):
    others = [
        changed(STATUS, id=str(number), **fields)
        for number, fields in enumerate(({"volume": "x"}, {"only_node_id": "b"}, {"last": None}))
    ]
    tasks = task(of=BOTH), task(of=AGENT), ended(of=service("old")), task(of=(web := service("web", "pages")))
    stored = home("b", "logs", writers=[]), home(name="pages", writers=["web"]), node("a", "data", "logs")
    leader = Leader(BOTH, AGENT, web, STATUS, *others, *tasks, *stored, backups=SET)
    store, is_swapped = leader.store, event is not NO_NODE_A
    async with running(InPlaceRestores(leader.jobs, Random(0))):
        restore = asyncio.create_task(leader.restore(**IN_PLACE))
        await asyncio.sleep(4)
        assert [request.name for _, request in leader.requests] == ["data.restored-first", "logs.restored-second"]
        assert [store.tasks.get(f"{name}@a").desired_state for name in ("db", "agent", "web")] == [
            SHUTDOWN,
            RUNNING,
            RUNNING,
        ]
        await put(store, event)
        if is_swapped:
            kept = [swap.kept for swap in store.volume_homes.get("logs").restore.swaps]
            await put(store, node("a", "data", "logs", *kept))
        assert says(await asyncio.wait_for(refusal_of(restore), 5), "" if is_swapped else "node was lost")
    assert not is_swapped or (restore.result().snapshot.id, list(restore.result().others)) == ("first", ["logs"])
    assert len(leader.requests) == store.volume_homes.get("logs").epoch == 2 + is_swapped
    assert (store.tasks.get("agent@a").desired_state == SHUTDOWN) == is_swapped
    assert [status.id for status in store.backup_statuses if status.unsaved_restore] == [STATUS.id] * is_swapped


@cases(
    saved=((NFS, {}), "data", "data"),
    new_name=(({}, {}), "new", "new"),
    of_mount=(({"device": "/srv"}, {"a": "b"}), "data", "data,volume-opt=device=/srv,volume-label=a=b"),
    templates=((NFS, {}), "data", "data,volume-opt=device=/{{.Node.ID}},volume-label=a={{.Node.ID}}"),
)
@on_virtual_time
async def test_a_restore_prefers_the_mounts_options_and_a_drill_writes_to_no_share(expected, given):
    store = Leader(service("db", given[1], "logs,volume-label=c=d")).store
    arguments = store, NAS, "data", changed(BACKUP, options=NFS), given[0]
    wanted = restore_request(*arguments).snapshot
    assert (dict(wanted.options), dict(wanted.labels)) == expected
    await put(store, cluster(recovery__drill=True))
    assert bool(refusal(restore_request, *arguments)) == (expected[0] == NFS)


@cases(
    node_of_directory=("b", "", "", STATUS),
    away_from_service=("c", "", "", SERVER, task("b", ASSIGNED)),
    named=("c", "c", ""),
    next_node=("b", "", "a"),
    unknown=("node z not found", "z", ""),
    excluded=("the restore test could not run: c: it does not fulfil ", "c", "", ON_B, STATUS),
    never_backed_up=("the restore test could not run: b: b fails", "", "b", ON_B),
    no_node=("the restore test of volume data from nas failed: no node could run it", "", "abc", STATUS),
    no_service=("no service mounts", "", "", NO_DB),
    global_service=("a", "", "", backed_up(replicas=None), node("b", "data"), task()),
    one_of_several_volumes=("b", "b", "", backed_up(replicas=2), node("b", "data")),
    five_attempts=("the restore test could not run: a: a fails", "", "abcde", *map(node, "def")),
)
@on_virtual_time
async def test_a_restore_test_runs_on_a_node_that_may_run_the_service(expected, given):
    leader = Leader(*given[2:], failing=given[1])
    error = await refusal_of(leader.calls.VerifyBackup(VerifyRequest(location=DATA | {"node_id": given[0]}), None))
    assert (error or leader.asked_nodes).startswith(expected)
    assert not leader.jobs.under_test


@pytest.mark.parametrize(
    ("command", "monitor", "expected"), [("", None, (["check0", "check1"], 5)), ("own", 99, (["own"], 60))]
)
@on_virtual_time
async def test_a_restore_test_gets_the_services_files_and_counts_for_the_whole_set(command, monitor, expected):
    files = {"secrets": [{"secret_id": "key"}], "configs": [{"config_id": "conf"}]}
    tested = changed(
        BOTH, spec__update__monitor=monitor, **{f"spec__task__container__{kind}": files[kind] for kind in files}
    )
    tested.spec.backups.add(to="usb", path="/1")
    leader = Leader(tested, USB, Config(id="conf"), node("a", "data", "logs"), backups=SET)
    await leader.calls.VerifyBackup(VerifyRequest(location=DATA, command=command), None)
    [(_, request)] = leader.requests
    assert (request.commands, request.monitor.seconds) == expected
    assert [file.id for file in (*request.secrets, *request.configs)] == ["key", "conf"]
    results = sorted(
        (status.volume, result.backup_id) for status in leader.store.backup_statuses for result in status.test_results
    )
    assert results == [("data", "first"), ("logs", "second")]


@pytest.mark.parametrize(("call", "at_app"), [("VerifyBackup", "files:1"), ("VerifyCopy", "db.app-0123456789ab")])
@on_virtual_time
async def test_a_restore_test_has_the_shipped_files_unless_their_volume_is_tested_too(call, at_app):
    tested, implicit = service("db", "data,copies=2"), "db.app-0123456789ab"
    tested.spec.task.container.mounts.add(type="TYPE_IMAGE", source="files:1", target="/app", image_writable=True)
    tested.spec.backups.add(to="nas")
    tested.implicit_volumes["/app"] = implicit
    leader = Leader(tested, *(home(name=name, copies=[copy_on("b")]) for name in ("data", implicit)))
    await getattr(leader.calls, call)(VerifyRequest(location={"volume": "data"}), None)
    [(_, request)] = leader.requests
    assert [mount.source for mount in request.task.spec.container.mounts] == ["data", at_app]


@on_virtual_time
async def test_a_copy_is_tested_on_its_node_with_the_task_of_its_slot():
    def verify(name="v3", node_id=""):
        return refusal_of(leader.calls.VerifyCopy(VerifyRequest(location={"volume": name, "node_id": node_id}), None))

    members = service("db", "v{{.Task.Slot}},copies=3", replicas=2)
    leader = Leader(members, task(of=members, slot=3), home(name="v3", copies=[copy_on("b"), copy_on("c")]))
    assert "has no copies" in await verify("data")
    assert "no whole copy on that node" in await verify(node_id="a")
    assert not await verify()
    leader.test_error = "no rows"
    assert "failed: on c: no rows" in await verify(node_id="c")
    assert (leader.asked_nodes, leader.store.volume_homes.get("v3").copy_test.error) == ("bc", "on c: no rows")
    request = leader.requests[0][1]
    assert (request.copies, request.task.slot, request.task.spec.container.mounts[0].source) == (["v3"], 3, "v3")


def removal(name="data", created=100, at=300, generation=1):
    lineage = {"created_at": {"seconds": created}, "generation": generation}
    return node("a", description__removed_volumes=[{"name": name, "lineage": lineage, "removed_at": {"seconds": at}}])


FOUND, OF_LOGS = {"time": 150, "hostname": "a"}, changed(STATUS, volume="logs", repository_url="/nas")


@cases(
    of_set=(FOUND | {"is_of_set": True}, {"backups": SET}),
    last_node=(FOUND | {"hostname": "c"}, {"failing": "a", "blind": "b"}),
    server=({"time": 150}, {"failing": "a"}, SERVER),
    not_on_server=({}, {"blind": "a"}, SERVER),
    server_fails=({"error": "a fails"}, {"failing": "ab"}, SERVER),
    no_backup=({}, {"blind": "abc"}, changed(OF_LOGS, repository_url="/old")),
    only_other_backups=({}, {"backups": {"logs": [BACKUP]}}, OF_LOGS),
    not_mounted=({"error": "on b: the earlier backups are missing from /nas"}, {"blind": "abc"}, OF_LOGS),
    removed=({}, {}, removal()),
    successor_removed=({}, {}, removal(created=200)),
    readers_volume_removed=(FOUND, {}, removal(created=200, generation=0)),
    predecessor_removed=(FOUND, {}, removal(created=50)),
    removed_before_backup=(FOUND, {}, removal(at=150)),
    other_volume_removed=(FOUND, {}, removal("logs")),
)
@on_virtual_time
async def test_a_search_finds_a_backup_unless_a_user_has_given_its_data_up(expected, given):
    leader = Leader(*NEW, task(""), task("", id="stopped", desired=SHUTDOWN), *given[1:], **given[0])
    async with running(BackupSearches(leader.store, CLOCK, leader)):
        assert [found for stored in leader.store.tasks for found in stored.backup_searches] == [
            changed(BackupSearch(volume="data", target="nas"), **expected)
        ]
        index = leader.store.index
        await asyncio.sleep(61)
        assert leader.store.index == index


@cases(
    found=(True, {}),
    none=(False, {"blind": "abc"}),
    unreachable=(True, {"failing": "abc"}),
    given_up=(False, {}, removal()),
)
@on_virtual_time
async def test_a_deploy_learns_whether_a_backup_may_exist(expected, given):
    leader = Leader(*NEW, *given[1:], **given[0])
    assert await BackupLookup(leader.store, leader).may_exist("data", "nas") == expected


@cases(
    new_task=(1, task(""), Without(task(""))),
    new_target=(1, NAS, Without(NAS)),
    new_plan=(1, backed_up(), DB),
    node_returns=(1, node("b"), node("b", state=DOWN)),
    retry=(5, node("b")),
)
@on_virtual_time
async def test_a_search_runs_as_soon_as_it_may_succeed(expected, given):
    leader = Leader(*NEW, task(""), *given[1:], failing="abc")
    async with running(BackupSearches(leader.store, CLOCK, leader)):
        leader.failing = ""
        await put(leader.store, given[0])
        for second in range(1, 6):
            await asyncio.sleep(0.9)
            [search] = leader.store.tasks.get("db@").backup_searches
            assert search.HasField("time") == (second >= expected)


@on_virtual_time
async def test_an_operator_uses_only_the_planned_target():
    leader = Leader(backed_up(spec__annotations__labels={STACK: "shop"}), USB, changed(NAS, swarm__schedule="@daily"))
    set_caller(Caller(Kind.CALLER_USER, user="ann", user_role=UserRole.USER_ROLE_OPERATOR, stacks=frozenset(["shop"])))
    await leader.calls.ListBackups(BackupLocation(volume="data", target="nas"), None)
    for location in (BackupLocation(volume="data", target="usb"), BackupLocation(target="nas")):
        with pytest.raises(PermissionDenied):
            await leader.calls.ListBackups(location, None)


@pytest.mark.parametrize("in_place", [False, True])
@on_virtual_time
async def test_a_backup_of_another_owner_is_restored_only_by_its_id(in_place):
    operated = cluster(users={"ann": {"stacks": ["shop"]}}), backed_up(spec__annotations__labels={STACK: "shop"})
    leader = Leader(*operated, *([] if in_place else [LOST]), backups={"data": [{"id": "other", "origin": "share"}]})
    async with running(InPlaceRestores(leader.jobs, Random(0))):
        assert "could read it" in await refusal_of(leader.restore(in_place=in_place))
        leader.backups["data"].append(BACKUP)
        assert (await leader.restore(in_place=in_place, snapshot_id="other")).snapshot.id == "other"


@cases(promoted=("node was lost", {"node_id": "b"}), replaced=("restored again meanwhile", {"restore": None}))
@on_virtual_time
async def test_an_abandoned_restore_does_not_make_an_empty_volume_count_as_data(expected, given):
    leader = Leader(NO_HOME, node("a", volume(is_empty=True)))
    restore = asyncio.create_task(refusal_of(leader.restore(in_place=True)))
    await asyncio.sleep(3)
    [stored] = leader.store.volume_homes
    assert not stored.HasField("lineage")
    await put(leader.store, changed(stored, **given[0]))
    async with running(InPlaceRestores(leader.jobs, Random(0))):
        assert expected in await asyncio.wait_for(restore, 5)


@on_virtual_time
async def test_a_restore_during_a_backup_needs_another_backup():
    leader = Leader(changed(STATUS, unsaved_restore="first"))
    backup = asyncio.create_task(leader.calls.BackUp(BackUpRequest(location=DATA), None))
    await asyncio.sleep(0.5)
    await put(leader.store, changed(STATUS, unsaved_restore="second"))
    await backup
    assert leader.store.backup_statuses.get(STATUS.id).unsaved_restore == "second"


@cases(unchanged=("aaa",), plan_removed=("aa", NO_DB))
@on_virtual_time
async def test_a_node_makes_two_backups_at_a_time_while_they_are_planned(expected, given):
    members = service("db", "v{{.Task.Slot}}", replicas=3, spec__backups=[{"to": "nas", "schedule": "* * * * *"}])
    leader = Leader(members, node("a", "v1", "v2", "v3"))
    async with running(BackupLoop(leader.jobs)):
        await asyncio.sleep(59.8)
        assert leader.asked_nodes == "aa"
        await put(leader.store, *given)
        await asyncio.sleep(5)
    assert leader.asked_nodes == expected


@pytest.mark.parametrize("event", [Without(task("")), task("b", ASSIGNED, id="db@")], ids=["removed", "placed"])
@on_virtual_time
async def test_a_search_is_stored_only_for_a_task_that_still_waits(event):
    async def ask(node_id, method, request, kind):
        await asyncio.sleep(2)
        return kind()

    store = Leader(*NEW, task("")).store
    async with running(BackupSearches(store, CLOCK, SimpleNamespace(ask=ask))):
        await put(store, event, node("new"))
        await asyncio.sleep(70)
    assert not any(stored.backup_searches for stored in store.tasks)


@cases(
    own_home=("b", "", home(writers=["web"]), home("b", id="other")),
    restore_of_namesake=("b", "b", DB, home(restore__active=True)),
)
@on_virtual_time
async def test_a_backup_does_not_follow_the_home_of_another_volume_of_its_name(expected, given):
    leader = Leader(node("b", "data"), *given[1:])
    await asyncio.wait_for(leader.calls.BackUp(BackUpRequest(location=DATA | {"node_id": given[0]}), None), 5)
    assert leader.asked_nodes == expected


@cases(
    plain=(1,),
    share=(0, node("a", volume(options=NFS))),
    other_share=(1, node("a", "data", volume("logs", options=NFS))),
)
@on_virtual_time
async def test_a_restored_volume_gets_a_home_only_if_it_can_move(expected, given):
    await (leader := Leader(NO_HOME, *given)).calls.adopt("data", node("a"), with_home=True)
    assert len(leader.store.volume_homes) == expected


@pytest.mark.parametrize("ids", [[], [""], ["first", "unknown"]])
@on_virtual_time
async def test_no_backup_is_removed_unless_all_are_named(ids):
    leader = Leader()
    assert await refusal_of(leader.calls.RemoveBackups(RemoveBackupsRequest(location=DATA, ids=ids), None))
    assert not leader.requests


@cases(
    never_failed=(3, {"passed_at": {"seconds": 1}}),
    never_passed=(3, {"error": "bad"}),
    failing=(0, {"error": "bad", "passed_at": {"seconds": 1}}),
)
@on_virtual_time
async def test_retention_stops_while_the_last_backup_that_passed_is_unknown(expected, given):
    leader = Leader(service(spec__backups=[{"to": "nas", "keep_last": 3}]), changed(STATUS, restore_test=given[0]))
    await leader.jobs.back_up(*planned(leader.store).values(), Cause.SCHEDULE)
    assert leader.requests[0][1].plan.keep_last == expected


@cases(live=(True,), drill=(False, cluster(recovery__drill=True)))
@on_virtual_time
async def test_a_restore_in_a_drill_causes_no_backup(expected, given):
    leader = Leader(STATUS, *given)
    async with running(InPlaceRestores(leader.jobs, Random(0))):
        await leader.restore(in_place=True)
    assert bool(leader.store.backup_statuses.get(STATUS.id).unsaved_restore) == expected


@on_virtual_time
async def test_an_undo_does_not_need_the_data_of_a_later_restore():
    later = home(restore__swaps=[{"name": "data", "kept": "data.replaced-2"}])
    leader = Leader(node("a", "data", "data.replaced-1"), later)
    async with running(InPlaceRestores(leader.jobs, Random(0))):
        await leader.calls.UndoRestore(UndoRestoreRequest(name="data.replaced-1"), None)
    assert leader.asked_nodes == "a"


@on_virtual_time
async def test_a_restore_test_runs_no_command_of_a_volume_that_it_lacks():
    leader = Leader(BOTH, node("a", "data", "logs"))
    await leader.calls.VerifyBackup(VerifyRequest(location=DATA), None)
    assert leader.requests[0][1].commands == ["check0"]


@on_virtual_time
async def test_a_volume_without_a_whole_copy_is_not_tested():
    verify = Leader(service("db", "data,copies=2")).calls.VerifyCopy(VerifyRequest(location=DATA), None)
    assert await refusal_of(verify) == "volume data has no whole copy"


@on_virtual_time
async def test_a_search_leaves_no_call_running_after_its_first_answer():
    async def ask(node_id, method, request, kind):
        calls.append(asyncio.current_task())
        await asyncio.sleep(0.1 if node_id == "a" else 60)
        return kind(snapshots=[BACKUP])

    calls, store = [], Leader(*NEW, task("")).store
    async with running(BackupSearches(store, CLOCK, SimpleNamespace(ask=ask))):
        assert [call.done() for call in calls] == [True] * 3


@on_virtual_time
async def test_an_empty_directory_proves_nothing_while_its_known_backups_are_unreadable():
    async def ask(node_id, method, request, kind):
        if request.volume == "logs":
            raise Unavailable("stale file handle")
        return kind()

    store = Leader(*NEW, task(""), OF_LOGS).store
    async with running(BackupSearches(store, CLOCK, SimpleNamespace(ask=ask))):
        assert [search.error for search in store.tasks.get("db@").backup_searches] == ["stale file handle"]


@on_virtual_time
async def test_a_user_chooses_the_backup_of_a_volume_that_went_back_in_time():
    before = changed(BACKUP, id="before", branch_id=1, branch_count=5)
    after = changed(BACKUP, id="after", branch_id=1, branch_count=3)
    leader = Leader(LOST, backups={"data": [before, after]})
    with pytest.raises(FailedPrecondition, match="went back in time"):
        await leader.restore()
    assert (await leader.restore(snapshot_id="after")).snapshot.id == "after"


@on_virtual_time
async def test_the_newest_backup_of_an_origin_is_not_that_of_a_later_volume():
    leader = Leader(backups={"data": [BACKUP, changed(BACKUP, id="empty", origin="later")]})
    async with Finder(leader.jobs).holding(node("a"), NAS, "data", "", False, BACKUP.origin) as found:
        assert found["data"].id == BACKUP.id


@on_virtual_time
async def test_a_recovery_restores_on_its_node_although_another_node_has_the_name():
    leader = Leader()
    await leader.calls.restore_on_node(BackupLocation(volume="data", node_id="b"), "", "data")
    await asyncio.gather(*leader.reports)
    assert leader.asked_nodes == "b"


def test_each_node_of_a_global_job_has_its_volume_backed_up():
    job = backed_up("data-{{.Task.Slot}}")
    job.spec.global_job.SetInParent()
    leader = Leader(job, node("a", "data-a"), node("b", "data-b"))
    assert {series.volume for series in planned(leader.store).values()} == {"data-a", "data-b"}


@on_virtual_time
async def test_the_newest_backup_of_an_origin_is_found_although_an_earlier_volume_was_lost():
    leader = Leader(LOST, backups={"data": [BACKUP, changed(BACKUP, id="successor", origin="later")]})
    async with Finder(leader.jobs).holding(node("a"), NAS, "data", "", False, "later") as found:
        assert found["data"].id == "successor"


@on_virtual_time
async def test_an_undo_leaves_out_a_volume_whose_name_only_ends_like_the_kept_one():
    leader = Leader(node("a", "data", "data.replaced-1", "logs-1"))
    async with running(InPlaceRestores(leader.jobs, Random(0))):
        answer = await leader.calls.UndoRestore(UndoRestoreRequest(name="data.replaced-1"), None)
    assert list(answer.kept) == ["data"]


@on_virtual_time
async def test_a_backup_of_one_nodes_volume_does_not_follow_a_home_that_moves_away():
    leader = Leader(backed_up(replicas=None), home(restore__active=True))
    [series] = planned(leader.store).values()
    backup = asyncio.create_task(leader.jobs.back_up(series, Cause.SCHEDULE))
    await asyncio.sleep(0.5)
    await put(leader.store, home("b"), node("b", "data"))
    await backup
    assert leader.asked_nodes == "a"


@on_virtual_time
async def test_a_backup_without_retention_keeps_the_rest_of_its_plan():
    plan = {"to": "nas", "pause": {"seconds": 9}}
    leader = Leader(service(spec__backups=[plan | {"keep_last": 3}]), changed(STATUS, damage="a pack is missing"))
    await leader.jobs.back_up(*planned(leader.store).values(), Cause.SCHEDULE)
    assert leader.requests[0][1].plan == BackupPlan(**plan)


@cases(
    not_scheduled=("", STATUS),
    no_backup=("", changed(STATUS, last=None, restore_test__due_at=1)),
    due=("b", changed(STATUS, restore_test__due_at=1)),
)
@on_virtual_time
async def test_a_scheduled_restore_test_needs_a_due_time_and_a_backup(expected, given):
    leader = Leader(*given)
    async with running(RestoreTestLoop(leader.jobs, RestoreTests(leader.jobs))):
        assert leader.asked_nodes == expected


@on_virtual_time
async def test_a_restore_test_runs_the_image_for_its_nodes_architecture():
    variant = {"image": "db", "architecture": "arm64", "id": "sha256:1"}
    tested = backed_up(spec__task__container__image="db", spec__task__container__image_variants=[variant])
    leader = Leader(tested, node("a", "data", description__platform__architecture="arm64"))
    await leader.calls.VerifyBackup(VerifyRequest(location=DATA), None)
    assert leader.requests[0][1].task.spec.container.image == "db@sha256:1"


@on_virtual_time
async def test_the_list_of_targets_includes_one_that_the_store_has_yet_to_apply():
    leader = Leader()
    leader.store.catch_up = partial(put, leader.store, USB)
    assert [target.name for target in (await leader.calls.ListBackupTargets(None, None)).targets] == ["nas", "usb"]


@on_virtual_time
async def test_a_repeated_restore_in_place_joins_an_active_one_but_not_a_finished_one():
    leader = Leader()
    interrupted = asyncio.create_task(leader.restore(in_place=True))
    await asyncio.sleep(4)
    interrupted.cancel()
    repeated = asyncio.create_task(leader.restore(in_place=True))
    await asyncio.sleep(4)
    async with running(InPlaceRestores(leader.jobs, Random(0))):
        await repeated
        assert leader.store.volume_homes.get("data").epoch == 2
        await leader.restore(in_place=True)
    assert leader.store.volume_homes.get("data").epoch == 3


@on_virtual_time
async def test_a_move_that_begins_during_the_download_stops_a_restore_in_place():
    leader = Leader()
    restore = asyncio.create_task(refusal_of(leader.restore(in_place=True)))
    await asyncio.sleep(0.5)
    await put(leader.store, home(move=move()))
    assert "being moved or restored" in await asyncio.wait_for(restore, 5)


@pytest.mark.parametrize("stored", [NO_HOME, node("a", volume(is_empty=True))], ids=["first home", "emptied volume"])
@on_virtual_time
async def test_the_lineage_of_a_volume_that_has_had_data_outlasts_the_start_of_a_restore(stored):
    leader = Leader(stored)
    restore = asyncio.create_task(leader.restore(in_place=True))
    await asyncio.sleep(4)
    [begun] = leader.store.volume_homes
    assert (begun.restore.active, begun.lineage.created_at.seconds) == (True, 100)
    restore.cancel()


@on_virtual_time
async def test_a_finished_restore_stops_no_task_and_swaps_nothing():
    leader = Leader(home(restore={"id": "1", "node_id": "a", "swaps": [{"name": "data"}]}), task())
    await InPlaceRestores(leader.jobs, Random(0))._reconcile("data")
    assert (leader.store.tasks.get("db@a").desired_state, leader.requests) == (RUNNING, [])
