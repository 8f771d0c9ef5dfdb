"""Where a task with volumes may run, and what its placement records."""

import pytest

from flota.manager.eligibility.demand import Demand
from flota.manager.homes.placement import bind_homes, home_writes, homes
from flota.specs.access.ownership import STACK
from flota.v1.backups_pb2 import BackupTarget
from flota.v1.objects_pb2 import BackupSearch, BindHome
from flota.v1.recovery_pb2 import LostVolume
from flota.v1.stack_pb2 import Stack, StackBatch, StackRun
from tests.unit.manager.volumes.objects import (
    ARRIVED,
    ASSIGNED,
    COMPLETE,
    COPYING,
    DB,
    DOWN,
    DRAINED,
    FAILED,
    NFS,
    NO_DB,
    NO_HOME,
    NO_NODE_A,
    NOW,
    PAUSED,
    REMOVE,
    SHUTDOWN,
    SHUTTING_DOWN,
    STOPPING,
    UNKNOWN,
    Without,
    cases,
    changed,
    cluster,
    copy_on,
    ended,
    home,
    move,
    node,
    service,
    store_with,
    task,
    unused_home,
    volume,
)

UPGRADED = cluster(on_loss=0)
CACHE, COPIED = service("db", "data,on-loss=empty"), service("db", "data,copies=2")
READER, AGENT = service("web", "data,ro"), service("agent", "data,ro", replicas=None)
CRON, TWO = service("cron"), service(replicas=2)
SHARE = service("db", "data,volume-opt=type=nfs,volume-opt=device=:/export")
DISK_MOUNT = "data,volume-opt=type=ext4,volume-opt=device=/dev/sdb"
DISK = service("db", DISK_MOUNT)
NEW = NO_HOME, node("a")
A_DOWN, INSURED = node("a", "data", state=DOWN), unused_home(copies=[copy_on("b")])
BACKED_UP = BackupTarget(id="nas", name="nas"), service(spec__backups=[{"to": "nas"}])
ONLY_COPY = *NEW, node("b", volume("data.copy", is_copy=True))


def allowed(store, name="db"):
    """The nodes that each binding of the service's next task allows."""
    pending = task("", of=store.services.get(name))
    bindings = homes.bindings(pending, store)
    assert not bindings or homes.follows_volumes(pending, store)
    return ["".join(binding.node_ids) for binding in bindings]


@cases(
    at_home=(["a"], node("b", "data")),
    own_home_first=(["a"], node("b", "data"), home("b", id="other", epoch=5, writers=["cron"])),
    home_down=(["a"], A_DOWN),
    home_removed=(["", "a"], NO_NODE_A),
    disk_lost=([""], node("a"), node("b", "data")),
    disk_lost_before_lineages=([""], node("a"), home(lineage=None)),
    unconfirmed_lineage=([""], node("a"), home(used_in_epoch=0)),
    not_reported_while_away=(["a"], node("a", state=UNKNOWN)),
    just_arrived=(["a"], node("a"), home(move=move(ARRIVED))),
    never_created=([], node("a"), unused_home(), task("a", FAILED)),
    about_to_be_created=(["a"], node("a"), node("b", "data"), unused_home(), task("a", ASSIGNED)),
    created_but_not_reported=(["a"], node("a"), unused_home(), ended()),
    lost_with_copies=([""], UPGRADED, node("a"), INSURED, ended()),
    lost_after_promotion=([""], node("a"), unused_home(promoted=copy_on("a"))),
    copies_of_removed_service=([], node("a"), changed(INSURED, writers=["old"])),
    being_restored=([""], home(restore__active=True)),
    new=([], *NEW),
    last_task=(["b"], NO_HOME, ended("c"), ended("b"), task("a", ASSIGNED), ended("z")),
    wanted_task_first=(["b"], NO_HOME, task("b", desired=COMPLETE), ended("c")),
    scaled_away_task_last=(["b"], NO_HOME, ended("b"), ended("c", REMOVE)),
    files_before_empty_directory=(["a"], NO_HOME, node("b", volume(is_empty=True))),
    empty_directory=(["b"], *NEW, node("b", volume(is_empty=True))),
    created_by_reader=(["b"], *NEW, READER, task("b", ASSIGNED, of=READER), ended("c", of=READER)),
    several_writers=([], TWO),
    several_writers_follow_only_writer=(["a"], TWO, CRON),
    also_mounted_read_only=(["a"], NO_HOME, service("db", "data,ro", "data", "data,ro")),
    global_service=([], service("db", "data,ro", replicas=None)),
    cache=(["a"], CACHE),
    cache_down=([], CACHE, A_DOWN),
    cache_paused=([], CACHE, node("a", "data", **PAUSED)),
    cache_removed=([], CACHE, NO_NODE_A),
    cache_excluded=([], service("db", "data,on-loss=empty", where="node.id!=a")),
    upgraded=(["a"], UPGRADED),
    upgraded_down=([], UPGRADED, A_DOWN, task(desired=SHUTDOWN), task("a", FAILED, id="failed")),
    upgraded_down_with_task=(["a"], UPGRADED, A_DOWN, task(desired=COMPLETE)),
    upgraded_rebooting=(["a"], UPGRADED, changed(A_DOWN, **SHUTTING_DOWN)),
    upgraded_removed=([], UPGRADED, NO_NODE_A),
    upgraded_disk_lost=([], UPGRADED, node("a")),
    only_copy=([""], *ONLY_COPY),
    copy_of_cache=([], *ONLY_COPY, CACHE),
    copy_and_original=(["a"], *ONLY_COPY, node("a", "data")),
    copy_and_home=([], *ONLY_COPY, unused_home()),
    named_like_copy=([], *NEW, node("b", "data.copy", volume("other.copy", is_copy=True))),
    copy_of_old_worker=([""], *NEW, COPIED, node("b", "data.copy")),
    obsolete_copy=([], *NEW, COPIED, node("b", "data.copy", obsolete_copies={"data.copy": {"seconds": 100}})),
    disk_lost_after_task=([""], node("a"), ended()),
)
def test_a_writer_runs_only_where_its_data_is(expected, given):
    assert allowed(store_with(*given)) == expected


@cases(
    writer=(["a"], ended("b")),
    removed_writer=(["a"], NO_DB),
    no_writer_and_no_home=([], NO_DB, NO_HOME),
    other_reader=([], service("db", "data,ro"), NO_HOME),
    inherited_rule=([], service("db", "data,on-loss=empty", "logs"), A_DOWN),
    own_rule=(["a"], CACHE, A_DOWN, service("web", "data,ro,on-loss=wait")),
    own_affinity=(["a"], CACHE, A_DOWN, service("web", "data,ro,affinity=node")),
)
def test_a_reader_follows_the_writer(expected, given):
    assert allowed(store_with(READER, *given), "web") == expected


OLD = service("old")
UNREACHABLE = changed(A_DOWN, status={"state": DOWN, "silent_since": {"seconds": NOW}})


@cases(
    share=([], SHARE, ended()),
    reported_share=([], node("a", volume(options=NFS))),
    reported_disk=(["a"], node("a", "other", volume(options={"device": "/dev/sdb"}))),
    disk=(["b"], DISK, ended("b")),
    disk_down=(["a"], DISK, A_DOWN),
    disk_drained=([], DISK, node("a", "data", **DRAINED)),
    disk_excluded=([], service("db", DISK_MOUNT, where="node.id!=a")),
    leased=(["a"], service("db", f"{DISK_MOUNT},lease=20s")),
    leased_down=([], service("db", f"{DISK_MOUNT},lease=20s"), A_DOWN),
    upgraded_paused=([], UPGRADED, DISK, node("a", "data", **PAUSED)),
    former_writer=([""], SHARE, task(of=OLD)),
    former_writer_assigned=([""], SHARE, task("a", ASSIGNED, of=OLD)),
    former_writer_ended=([], SHARE, ended(of=OLD)),
    former_reader=([], SHARE, task(of=service("old", "data,ro", "other"))),
    writer_of_existing_service=([], SHARE, OLD, task(of=OLD)),
    former_writer_after_first_run=([], SHARE, task(of=OLD), ended("b")),
    former_writer_of_cache=(["a"], service("db", f"{DISK_MOUNT},on-loss=empty"), task(of=OLD)),
    former_writer_unreachable=([""], SHARE, UNREACHABLE, task(of=OLD)),
    former_writer_down=([], SHARE, A_DOWN, task(of=OLD)),
    former_writer_given_up=([], SHARE, changed(UNREACHABLE, **DRAINED), task(of=OLD)),
    former_writer_not_awaited=([], SHARE, UPGRADED, UNREACHABLE, task(of=OLD)),
    container_without_service=([], SHARE, task(of=OLD, service_id="")),
)
def test_a_volume_with_driver_options_keeps_its_disk_and_has_one_writer(expected, given):
    assert allowed(store_with(NO_HOME, *given)) == expected


BOTH = service("web", "data,ro", "logs")
STACKED = {"spec__annotations__labels": {STACK: "shop"}}
CREATOR, PEER = (service(name, "/srv,bind-create-src", **STACKED) for name in ("db", "web"))
LINK = service("web", "data,ro", "/srv,bind-create-src", **STACKED)
READER_ON_B = service("web", "data,ro", where="node.id==b")


@cases(
    free_reader=([], READER),
    pinned_reader=(["b"], READER_ON_B),
    reader_on_drained_node=([], READER_ON_B, node("b", **DRAINED)),
    contradiction=([], READER_ON_B, service(where="node.id==a")),
    global_reader=([], service("web", "data,ro", replicas=None, where="node.id==b")),
    no_only_writer=([], TWO, READER_ON_B),
    only_readers=([], service("db", "data,ro"), READER_ON_B),
    other_only_writer=(["b"], TWO, service("web", where="node.id==b")),
    home_of_linked_volume=(["c"], BOTH, home("c", "logs"), node("b", "logs")),
    directory_of_linked_volume=(["b"], BOTH, node("b", "logs")),
    linked_share=([], BOTH, node("b", volume("logs", options=NFS))),
    transitive=(["c"], BOTH, service("tail", "logs,ro", where="node.id==c")),
    created_directory=(["b"], CREATOR, PEER, task("b", ASSIGNED, of=PEER), task("c", FAILED, of=PEER)),
    directory_of_replicas=([], CREATOR, changed(PEER, spec__replicated__replicas=2), task("b", ASSIGNED, of=PEER)),
    existing_directory=([], CREATOR, service("web", "/srv", where="node.id==b", **STACKED)),
    stored_directory=(["c"], service(**STACKED), LINK, BindHome(id=bind_homes._id_of("web", "/srv"), node_id="c")),
    directory_per_slot=(
        [],
        *(
            service(name, "/srv/{{.Task.Slot}},bind-create-src", where=where, **STACKED)
            for name, where in (("db", ""), ("web", "node.id==b"))
        ),
    ),
)
def test_new_storage_is_created_where_all_its_services_can_run(expected, given):
    assert allowed(store_with(*NEW, *given)) == expected


def recovering(*, finished_at=None, **fields):
    lost = changed(LostVolume(volume={"name": "data"}, service_ids=["db"], node_id="b"), **fields)
    return cluster(recovery__began_at=1, recovery__finished_at=finished_at, recovery__volumes=[lost])


@cases(
    restored=(["b"], recovering()),
    finished=([], recovering(finished_at=2)),
    empty=([], recovering(source=LostVolume.SOURCE_EMPTY)),
    other_volume=([], recovering(volume__name="logs")),
    other_service=([], recovering(service_ids=["web"])),
    removed_node=([], recovering(node_id="z")),
    only_writer=(["a"], recovering(), DB),
    reader=(["a"], recovering(), service("db", "data,ro")),
    global_service=([], recovering(), service(replicas=None)),
)
def test_replicas_stay_with_their_shared_volume_during_a_recovery(expected, given):
    assert allowed(store_with(TWO, *given)) == expected


def deploying(*pending):
    change = {"name": "web", "service": changed(READER.spec, backups=[{"to": "nas"}])}
    run = StackRun(id="run", pending_services=pending, batch_ids=["batch"])
    return (
        service(**STACKED),
        Stack(id="shop", name="shop", run_id="run"),
        run,
        StackBatch(id="batch", changes=[change]),
    )


def searched(**result):
    return task("", backup_searches=[changed(BackupSearch(volume="data", target="nas"), **result)])


SET = service("db", "data", "logs", spec__backups=[{"to": "nas", "path": "/0"}, {"to": "nas", "path": "/1"}])
EMPTY_ON_A = "create --node a data"
PINNED_TO_C = service(where="node.hostname==c")
ACCEPT, RESTORE = "create --accept --node {} data".format, "backup restore --from nas{} data".format
EMPTY_ON_B = node("b", volume(is_empty=True))


@cases(
    present=([],),
    present_without_home=([], NO_HOME),
    lost=(["LOST", "", RESTORE(""), EMPTY_ON_A], node("a")),
    lost_with_copy=(["LOST", "", "promote data", EMPTY_ON_A], node("a"), node("b", "data.copy"), INSURED),
    lost_with_its_copy=(["LOST", "", RESTORE(""), EMPTY_ON_A], node("a"), INSURED),
    removed=(["LOST", ACCEPT("b"), RESTORE(""), ACCEPT("c")], NO_NODE_A, node("b", "data"), node("c")),
    empty_where_allowed=(["LOST", RESTORE(""), ACCEPT("c")], NO_NODE_A, node("c"), task("", of=PINNED_TO_C)),
    empty_beside_data=(["LOST", RESTORE(""), ACCEPT("c")], NO_NODE_A, SET, task("", of=SET), node("c", "logs")),
    empty_nowhere=(["LOST", RESTORE(""), ""], NO_NODE_A, node("b", state=DOWN), node("c", **DRAINED)),
    swapped=(["SWAPPED", "", ACCEPT("a")], node("a", volume(created_at=5))),
    read_only=(["LOST", "promote data"], node("a", volume(is_read_only=True)), INSURED),
    part_of_set=(["LOST", "", RESTORE(""), EMPTY_ON_A], SET, task("", of=SET), node("a", "logs")),
    copy_before_backup=(["ONLY_COPY", "promote data", EMPTY_ON_A], *ONLY_COPY),
    searching=(["SEARCHING"], *NEW),
    plan_of_other_service=(["SEARCHING"], *NEW, DB, changed(READER, spec__backups=[{"to": "nas"}])),
    plan_of_other_volume=([], *NEW, DB, changed(BOTH, spec__backups=[{"to": "nas", "path": "/1"}])),
    cache=([], *NEW, changed(CACHE, spec__backups=[{"to": "nas"}])),
    placed=([], *NEW, task("b", id="db@")),
    dry_run=([], *NEW, Without(task(""))),
    no_backup=([], *NEW, searched()),
    failed_search=(["SEARCH_FAILED", "", EMPTY_ON_A], *NEW, searched(error="down")),
    backup=(["ONLY_BACKUP", RESTORE(""), EMPTY_ON_A], *NEW, searched(time=1)),
    local_backup=(["ONLY_BACKUP", RESTORE(" --node c"), EMPTY_ON_A], *NEW, searched(time=1, hostname="c")),
    in_place=(["ONLY_BACKUP", RESTORE(" --in-place --node b"), EMPTY_ON_A], *NEW, EMPTY_ON_B, searched(time=1)),
    pending_plan=(["SEARCHING"], *NEW, *deploying("web")),
    written_plan=([], *NEW, *deploying()),
    in_place_on_node_of_backup=(
        ["ONLY_BACKUP", RESTORE(" --in-place --node c"), EMPTY_ON_A],
        *NEW,
        EMPTY_ON_B,
        node("c", volume(is_empty=True)),
        searched(time=1, hostname="c"),
    ),
    no_target=([], *NEW, Without(BACKED_UP[0])),
    deploy_ended=([], *NEW, *deploying("web"), Without(StackRun(id="run"))),
)
def test_a_waiting_task_names_the_commands_that_end_the_wait(expected, given):
    store, found = store_with(*BACKED_UP, task(""), *given), []
    for wait in homes.waits(store.tasks.get("db@") or task(""), store):
        found += [wait.cause.name, *(one.command.removeprefix("flota volume ") for one in wait.remedies)]
        assert all(one.command in str(wait.obstacle) and one.command in str(wait.fix) for one in wait.remedies)
        assert "``" not in str(wait.obstacle)
    assert found == expected


@cases(
    elsewhere=(True, READER),
    at_home=(False, READER, home("b"), node("b", "data")),
    no_home=(False, READER, NO_HOME),
    no_data=(False, READER, unused_home()),
    moving=(False, READER, home(move=move())),
    cache=(False, READER, CACHE),
    own_data=(False, BOTH),
    home_removed=(False, READER, NO_NODE_A),
    home_down=(False, READER, A_DOWN),
    data_lost=(False, READER, node("a")),
    home_too_small=(False, changed(READER, spec__task__resources__reservations__memory_bytes=1 << 40)),
)
def test_a_reader_leaves_only_for_a_home_that_can_run_it(expected, given):
    assert bool(homes.read_elsewhere(task("b", of=given[0]), store_with(*given))) == expected


def listed(tables):
    return sorted((stored.node_id, stored.epoch, *stored.writers) for stored in tables.volume_homes)


@cases(
    first=([("b", 1, "db")], DB, *NEW),
    first_by_reader=([("b", 1, "db")], READER, *NEW),
    volume_of_other_swarm=([("b", 8, "db")], DB, *NEW, node("b", volume(epoch=7))),
    second_writer=([("b", 1, "db", "cron")], CRON, home("b"), node("b", "data")),
    writer_with_own_data=([("a", 1, "db"), ("b", 2, "cron")], CRON, ended("b", of=CRON)),
    cache=([("b", 2, "db", "cron")], CACHE, CRON, A_DOWN, ended(), home(writers=["db", "cron"])),
    new_writer_of_cache=([("b", 2, "db", "cron")], service("cron", "data,on-loss=empty"), A_DOWN),
    reader_of_cache=([("a", 1, "db")], READER, CACHE, A_DOWN),
)
def test_a_placement_records_the_home(expected, given):
    tx = store_with(*given).trial()
    assert home_writes.claim(tx, task("", of=given[0]), tx.nodes.get("b"))
    assert listed(tx) == expected
    assert tx.actions or not expected


@pytest.mark.parametrize(
    ("phase", "target", "is_placed"), [(COPYING, "a", True), (COPYING, "b", False), (STOPPING, "a", False)]
)
def test_a_placement_during_a_move_depends_on_the_unchanged_home(phase, target, is_placed):
    tx = store_with(home(move=move(phase)), node("b", description__hostname="new")).trial()
    assert [binding.moves_to for binding in homes.bindings(task(""), tx)] == ["new"]
    assert home_writes.claim(tx, task(""), tx.nodes.get(target)) == is_placed
    assert (len(tx.actions), len(tx.writes)) == (is_placed, 0)


@cases(
    same=(True, "a"), other_node=(False, "b"), new_disk=(False, "a", node("a")), first_use=(True, "a", unused_home())
)
def test_a_home_keeps_its_lineage_only_with_its_data(expected, given):
    tx = store_with(*given[1:]).trial()
    home_writes.write(tx, tx.volume_homes.get("data"), tx.nodes.get(given[0]))
    assert tx.volume_homes.get("data").HasField("lineage") == expected


@cases(
    alone=([("b", 2, "db")],),
    settled=([("b", 1, "db")], home("b")),
    other_writer=([("a", 1, "cron"), ("b", 2, "db")], CRON, home(writers=["db", "cron"])),
    removed_writer=([("b", 2, "db", "cron")], home(writers=["db", "cron"])),
    joins=([("b", 1, "cron", "db")], home("b", id="other", writers=["cron"])),
)
def test_a_writer_that_settles_elsewhere_leaves_the_homes_of_others(expected, given):
    tx = store_with(*given).trial()
    home_writes.settle(tx, "data", "db", node("b"), "task")
    assert listed(tx) == expected


@cases(
    data=((True, True), DB),
    no_home=((False, False), DB, NO_HOME),
    unused=((False, False), DB, unused_home()),
    unused_with_copies=((True, False), COPIED, unused_home()),
    not_created=((False, False), COPIED, unused_home(), node("a")),
    arrived=((True, True), DB, node("a"), home(move=move(ARRIVED))),
    other_home=((True, False), DB, home("b")),
    cache=((False, False), CACHE),
    cache_with_copies=((True, False), CACHE, home(copies=[copy_on("b")])),
    global_at_home=((True, False), AGENT),
    global_elsewhere=((False, False), AGENT, home("b")),
    global_with_cache=((False, False), AGENT, CACHE),
)
def test_a_task_tells_its_node_which_volume_must_exist_and_with_which_lineage(expected, given):
    store, placed = store_with(*given), task(of=given[0])
    home_writes.expect_volumes(placed, store.nodes.get("a"), store)
    assert (placed.existing_volumes == ["data"], "data" in placed.expected_volumes) == expected
    assert homes.follows_volumes(placed, store) == (given[0] != AGENT or expected[0])


def test_a_home_replaces_the_affinity_of_its_volume():
    demand = homes.bound(Demand(volumes=("data", "other")), task(""), store_with())
    assert (demand.volumes, [binding.node_ids for binding in demand.homes]) == (("other",), [("a",)])


@cases(
    removed_service=(task(of=OLD),),
    no_mounts=(task(spec=None),),
    before_mount=(task(of=service("db", "/srv,ro")), DISK),
    removed_during_recovery=(task(), NO_DB, recovering()),
    path_of_removed_service=(task(of=service("old", "/srv")),),
)
def test_a_task_without_its_services_volumes_is_not_bound(expected, given):
    store = store_with(*given)
    assert (homes.follows_volumes(expected, store), homes.bindings(expected, store)) == (False, ())


@cases(one_target=(True, "nas"), two_targets=(False, "usb"))
def test_a_set_is_restored_together_only_from_one_target(expected, given):
    owner = changed(SET, spec__backups=[{"to": "nas", "path": "/0"}, {"to": given[0], "path": "/1"}])
    store = store_with(*BACKED_UP, owner, node("a"), home(name="logs"))
    assert ["--set" in str(wait.fix) for wait in homes.waits(task("", of=owner), store)] == [expected] * 2


@cases(data=(["data"], DB), cache=([], CACHE), new=([], DB, NO_HOME))
def test_only_a_stored_home_of_lasting_data_binds_a_task(expected, given):
    assert [found.name for found in homes.binding_homes(task(of=given[0]), store_with(*given))] == expected


def test_a_move_to_a_removed_node_still_binds_the_task():
    [binding] = homes.bindings(task(""), store_with(home(move=move(target_id="z"))))
    assert (binding.node_ids, binding.moves_to) == (("a",), "z")
