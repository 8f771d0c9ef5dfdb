"""How homes and their lineages follow tasks, the nodes' reports and `volume create --accept`."""

import asyncio
from types import SimpleNamespace

import pytest

from flota.manager.clocks.clock import SystemClock
from flota.manager.homes.placement import users
from flota.manager.homes.states import lineages
from flota.manager.volumes.commands import acceptance
from flota.manager.volumes.commands.node_calls import VolumeCalls
from flota.manager.volumes.tracking import home_tracker
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import PermissionDenied, Unavailable
from flota.specs.access.ownership import STACK
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.local_pb2 import CreateVolumeResponse, ListVolumesResponse, PruneVolumesResponse
from flota.v1.types_pb2 import UpdateStatus
from flota.v1.users_pb2 import UserRole
from flota.v1.volumes_pb2 import CreateNodeVolumeRequest, PruneNodeVolumesRequest, RemoveNodeVolumeRequest
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.volumes.objects import (
    ASSIGNED,
    CLOCK,
    COMPLETE,
    DB,
    DOWN,
    FAILED,
    NFS,
    NO_DB,
    NO_HOME,
    NO_NODE_A,
    REMOVE,
    SHUTDOWN,
    Without,
    cases,
    changed,
    copy_on,
    ended,
    home,
    node,
    put,
    refusal,
    refusal_of,
    running,
    says,
    service,
    store_with,
    task,
    unused_home,
    volume,
)

REMOVAL = {"description__removed_volumes": [{"name": "data", "lineage": home().lineage}]}
REJOINED = node("d", "data", description__hostname="a")
PER_SLOT = service("db", "v{{.Task.Slot}}", replicas=2)


def stored_homes(tables):
    return [changed(stored, meta=None) for stored in sorted(tables.volume_homes, key=lambda stored: stored.id)]


@cases(
    running=("b", task("b", desired=COMPLETE), task(""), ended("a"), task("c", FAILED)),
    not_started=("a", task("b", ASSIGNED)),
    stopping=("a", task("b", desired=SHUTDOWN)),
    rival=("a", task("b"), task("a")),
    removed_task=("a",),
    removed_service=("a", task("b"), NO_DB),
    removed_node=("a", task("b"), Without(node("b"))),
    several_writers=("a", task("b"), service(replicas=2)),
    last_of_upgraded_swarm=("b", NO_HOME, ended("a", slot=2), ended("b")),
    not_last=("", NO_HOME, ended("b"), ended("a")),
    scaled_away=("", NO_HOME, ended("b", REMOVE)),
    scaling_down=("", NO_HOME, task("a", slot=2), task("b")),
)
def test_a_home_follows_only_the_last_writer(expected, given):
    tx = store_with(*given).trial()
    home_tracker.follow_writer(tx, "db@b")
    assert "".join(stored.node_id for stored in tx.volume_homes) == expected
    assert (("task", "db@b") in tx.actions) == (expected == "b")


@cases(
    unchanged=([home()],),
    no_home=([], NO_HOME),
    lost=([home()], node("a")),
    removed=([], node("a", **REMOVAL)),
    recreated=(
        [home(lineage__created_at=200, replaced_created_at=[{"seconds": 100}])],
        node("a", volume(created_at=200), **REMOVAL),
    ),
    never_created=([], node("a"), unused_home()),
    insured=([unused_home(copies=[copy_on("b")])], node("a"), unused_home(copies=[copy_on("b")])),
    first_use=([home()], unused_home(), task()),
    used_elsewhere=([home(used_in_epoch=0)], unused_home(), task("b"), task("a", ASSIGNED)),
    not_reported=([unused_home()], unused_home(), node("a"), task()),
    service_removed=([home(used_in_epoch=0)], NO_DB),
    node_removed=([home()], NO_NODE_A, node("b", "data")),
    node_and_service_removed=([], NO_NODE_A, NO_DB),
    rejoined=([home("d", hostname="a", epoch=2)], NO_NODE_A, REJOINED),
    rejoined_unused=([unused_home("d", hostname="a", epoch=2)], NO_NODE_A, REJOINED, unused_home()),
    two_namesakes=([home()], NO_NODE_A, REJOINED, changed(REJOINED, id="e")),
)
def test_a_home_is_deleted_only_if_no_data_was_lost(expected, given):
    store = store_with(*given)
    home_tracker.tend(tx := store.trial(), "data")
    assert stored_homes(tx) == expected
    assert bool(tx.writes) == (stored_homes(store) != expected)


def test_the_copies_of_a_removed_volume_become_obsolete():
    marks = {name: {"seconds": 100} for name in ("old.copy", "deleted.copy")}
    tx = store_with(
        node("a", **REMOVAL), node("b", "data.copy", "old.copy", "logs.copy", obsolete_copies=marks)
    ).trial()
    home_tracker.tend(tx, "data")
    assert set(tx.nodes.get("b").obsolete_copies) == {"data.copy", "old.copy"}


@cases(
    task_starts=(task("b"),),
    first_use=(task(), unused_home()),
    first_task_fails=(task("a", FAILED), node("a"), unused_home(), task("a", ASSIGNED)),
    first_task_removed=(Without(task()), node("a"), unused_home(), task("a", ASSIGNED)),
    other_slot_stops=(ended("a", slot=2), task("a", slot=2), task("b")),
    rival_stops=(ended(of=PER_SLOT), PER_SLOT, home(name="v1"), task(of=PER_SLOT), task("b", of=PER_SLOT)),
    scaled_down=(DB, service(replicas=2), task("b")),
    unmounted=(service("db", "other"),),
    writer_removed=(NO_DB,),
    last_user_removed=(NO_DB, NO_NODE_A, home(writers=[])),
    new_generation=(node("a", volume(generation=2)),),
    volume_removed=(node("a", **REMOVAL), node("a")),
    node_ready=(node("a"), node("a", state=DOWN), unused_home()),
    node_removed=(NO_NODE_A, NO_DB),
    node_rejoins=(REJOINED, NO_NODE_A),
    new_epoch=(home(epoch=2), task()),
    new_node=(home(lineage_node_id="b"),),
)
@on_virtual_time
async def test_an_event_has_the_effect_that_a_new_leader_would_compute(expected, given):
    """The first object of a case is the event."""
    store = store_with(*given)
    async with running(home_tracker.Homes(store, CLOCK)):
        unaware = store_with(*given, NO_HOME, *store.volume_homes, expected)
        await put(store, expected)
        await asyncio.sleep(1)
    assert stored_homes(store) != stored_homes(unaware)
    async with running(home_tracker.Homes(unaware, CLOCK)):
        assert stored_homes(store) == stored_homes(unaware)


WITH_COPY = home(copies=[copy_on("b")], later_states=[copy_on("c")])
REQUESTED = volume(created_at=200, is_requested=True)


@cases(
    same=("", WITH_COPY, volume()),
    other_volume=("holds another volume", home(), volume(created_at=200)),
    earlier=("an earlier state", home(), volume(generation=0, is_requested=True)),
    requested=("", home(), REQUESTED),
    requested_before_move=("holds another volume", home(lineage_node_id="b"), REQUESTED),
    truncated_report=("", home(), volume(created_at=None)),
    no_lineage=("", unused_home(), volume()),
    storage=("is missing", home(), volume(storage_fault="is missing")),
    read_only=("is read-only", WITH_COPY, volume(is_read_only=True)),
    read_only_without_copy=("", home(), volume(is_read_only=True)),
    abandoned=("was given up", changed(WITH_COPY, abandoned_epoch=1), volume()),
)
def test_storage_that_is_not_the_homes_data_is_refused(expected, given):
    store = store_with(given[0], node("a", given[1]), node("b", given[1]))
    assert says(refusal(lineages.check_storage, "data", "a", store), expected)
    assert not refusal(lineages.check_storage, "data", "b", store)


@cases(
    later=(home(lineage__generation=2), home(), volume(generation=2)),
    earlier=(None, home(), volume(generation=0)),
    truncated_report=(None, home(), volume(created_at=None, is_requested=True)),
    never_written=(None, unused_home(), volume(generation=0)),
    unused_after_move=(None, unused_home(epoch=2), volume()),
    replaced=(
        home(
            epoch=2,
            lineage__created_at=200,
            replaced_created_at=[{"seconds": 100}],
            former_homes=[{"node_id": "c", "hostname": "c", "epoch": 1}],
        ),
        WITH_COPY,
        REQUESTED,
    ),
    restored_managers=(home(epoch=5, lineage__epoch=5), home(), volume(epoch=5)),
)
def test_a_lineage_only_advances(expected, given):
    lineages.follow(followed := changed(given[0]), node("a", given[1]))
    assert followed == (expected or given[0])


@cases(
    equal=("ab", volume(), volume()),
    moved=("b", volume(), volume(epoch=1)),
    unrelated=("ab", volume(), volume(epoch=1, created_at=200)),
    copy_of_later_home=("", volume(epoch=1), volume("data.copy", epoch=2, is_copy=True)),
    copy_of_failed_move=("a", volume(), volume("data.copy", epoch=1, is_copy=True)),
    requested=("b", volume(is_empty=True), volume(is_empty=True, is_requested=True)),
)
def test_a_directory_that_was_left_behind_holds_no_data(expected, given):
    holders = lineages.data_holders("data", store_with(node("a", given[0]), node("b", given[1])))
    assert "".join(sorted(holder.id for holder in holders)) == expected


def test_a_home_states_its_newest_copy_and_its_last_choice():
    assert lineages.expected(WITH_COPY) == changed(home().lineage, copied_epoch=1, copied_serial=8)
    chosen = home(), home(promoted=copy_on("b")), home(promoted=copy_on("b"), chosen_epoch=5)
    assert list(map(lineages.chosen_epoch, chosen)) == [0, 2, 5]


FAULTY = node("b", volume(last_refusal="is missing"))


@cases(
    intact=([("a", 1, 100)], "a"),
    swapped=([("a", 2, 200)], "a", node("a", volume(created_at=5)), home(copies=[copy_on("b")])),
    behind=([("a", 2, 200)], "a", WITH_COPY),
    lost=([("b", 2, 200)], "b", node("a")),
    removed=([("b", 2, 200)], "b", NO_NODE_A),
    own_of_two_homes=([("a", 1, 100), ("b", 1, 200)], "b", home("b", id="other")),
    first=([("b", 1, 200)], "b", NO_HOME),
    no_service=([("b", 1, 200)], "b", NO_HOME, NO_DB),
    several_writers=([], "b", NO_HOME, service(replicas=2)),
    beside_home=([("a", 1, 100)], "b", FAULTY),
    fault_beside_home=([("a", 1, 100)], "b", node("b", volume(storage_fault="is missing"))),
    home_has_data=("is on a", "b"),
    unknown_node=("not found", "z"),
    no_node=("which node?", ""),
)
@on_virtual_time
async def test_accepted_storage_replaces_only_a_home_without_its_data(expected, given):
    store, reports = store_with(*given[1:]), []

    async def ask(node_id, method, request, kind):
        accepted = volume() if request.only_if_changed else REQUESTED
        reports.append(asyncio.create_task(put(store, node(node_id, accepted))))
        return CreateVolumeResponse(volume=accepted)

    set_caller(Caller(Kind.CALLER_LOCAL))
    request = CreateNodeVolumeRequest(node_id=given[0], request={"name": "data", "accept": True})
    error = await refusal_of(VolumeCalls(store, SimpleNamespace(ask=ask), SystemClock()).CreateVolume(request, None))
    await asyncio.gather(*reports)
    found = sorted((stored.node_id, stored.epoch, stored.lineage.created_at.seconds) for stored in store.volume_homes)
    assert expected in error if isinstance(expected, str) else (error, found) == ("", expected)


@on_virtual_time
async def test_an_acceptance_takes_no_home_that_has_returned():
    store = store_with(node("b", "data"))
    assert "is on a" in await refusal_of(acceptance.complete(store, "b", volume()))
    assert "has not reported" in await refusal_of(acceptance.complete(store, "b", REQUESTED))
    await acceptance.complete(store, "b", volume(options=NFS))
    assert stored_homes(store) == [home()]


@on_virtual_time
async def test_an_operator_changes_only_the_volumes_of_their_stacks():
    async def ask(node_id, method, request, kind):
        if kind is PruneVolumesResponse:
            return kind(names=[request.labels.get(STACK, "all")], reclaimed_bytes=5)
        owned = [volume(name, labels={STACK: name}) for name in ("shop", "bank")]
        return kind(volumes=owned) if kind is ListVolumesResponse else kind()

    async def pruned(labels):
        answer = await calls.PruneVolumes(PruneNodeVolumesRequest(node_id="a", request={"labels": labels}), None)
        return *answer.names, answer.reclaimed_bytes

    calls = VolumeCalls(store_with(), SimpleNamespace(ask=ask), SystemClock())
    set_caller(Caller(Kind.CALLER_LOCAL))
    assert await pruned({}) == ("all", 5)
    set_caller(
        Caller(Kind.CALLER_USER, user="ann", user_role=UserRole.USER_ROLE_OPERATOR, stacks=frozenset(["shop", "blog"]))
    )
    assert await pruned({}) == ("blog", "shop", 10)
    assert (await pruned({STACK: "shop"}), await pruned({STACK: "bank"})) == (("shop", 5), (0,))
    await calls.RemoveVolume(RemoveNodeVolumeRequest(node_id="a", request={"name": "shop"}), None)
    with pytest.raises(PermissionDenied):
        await calls.RemoveVolume(RemoveNodeVolumeRequest(node_id="a", request={"name": "bank"}), None)
    with pytest.raises(PermissionDenied):
        await calls.CreateVolume(CreateNodeVolumeRequest(node_id="a", request={"name": "data", "accept": True}), None)


def test_a_volume_is_in_use_by_any_slot_or_node_and_during_an_update():
    updated = service("done", "new", previous_spec=DB.spec)
    updating = service("busy", "new", previous_spec=DB.spec, update_status__state=UpdateStatus.STATE_UPDATING)
    services = [
        updated,
        updating,
        PER_SLOT,
        service("host", "h{{.Node.ID}}"),
        service("all", "g{{.Task.Slot}}", replicas=None),
    ]
    names = {"data", "v7", "vx", "ha", "hb", "ga"}
    found = users.uses_on_any_node(names, services, [node("a", *names), node("b")])
    assert found == [("data", "busy"), ("ga", "all"), ("ha", "host"), ("v7", "db")]


@cases(recorded=({"data.copy": ["db"]}, "b"), outdated=({}, "c"), no_writer=({}, "b", NO_DB))
def test_a_recorded_copy_is_in_use_by_the_volumes_writer(expected, given):
    assert users.writers_of_copies(["data", "data.copy"], given[0], store_with(WITH_COPY, *given[1:])) == expected


@on_virtual_time
async def test_a_failed_commit_is_repeated(monkeypatch):
    async def fail(change):
        raise Unavailable("no quorum")

    store = store_with(task("b"))
    monkeypatch.setattr(store, "update", fail)
    async with running(home_tracker.Homes(store, CLOCK)):
        monkeypatch.undo()
        await put(store, ended("c", of=service("removed")))
        await asyncio.sleep(5)
    assert store.volume_homes.get("data").node_id == "b"


def test_a_home_remembers_only_its_last_replaced_volumes():
    replaced = home(replaced_created_at=[{"seconds": second} for second in range(50)])
    lineages.start_anew(replaced)
    assert [time.seconds for time in replaced.replaced_created_at] == [*range(35, 50), 100]
