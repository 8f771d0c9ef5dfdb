"""The homes of bind mounts, the search for their sources, and the warnings about them."""

import asyncio
import math
from functools import partial

import pytest

from flota.manager.homes.placement import bind_homes, homes
from flota.manager.homes.preflight import bind_sources
from flota.manager.orchestrator.supervision.lost_nodes.replacing import lost_after
from flota.manager.volumes.tracking import bind_tracker
from flota.specs.access.ownership import STACK
from flota.v1.objects_pb2 import (
    BindHome,
    Task,
)
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.volume_transfers_pb2 import CheckTaskResponse
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.volumes.bind_answers import having
from tests.unit.manager.volumes.objects import (
    ASSIGNED,
    CLOCK,
    COMPLETE,
    DB,
    DOWN,
    DRAINED,
    FAILED,
    NO_NODE_A,
    PAUSED,
    REMOVE,
    SHUTDOWN,
    SHUTTING_DOWN,
    STARTING,
    Without,
    cases,
    changed,
    cluster,
    ended,
    home,
    node,
    put,
    running,
    says,
    service,
    store_with,
    task,
    volume,
)

WRITER, READER = service("db", "/srv"), service("db", "/srv,ro")
CREATOR = service("db", "/srv,bind-create-src", spec__annotations__labels={STACK: "shop"})
PER_SLOT, WITH_VOLUME = service("db", "/srv/{{.Task.Slot}}", replicas=2), service("db", "/srv", "data")
REPLICAS = service("db", "/srv", replicas=2)
writer, ran = partial(task, of=WRITER), partial(ended, of=WRITER)
ON_A = BindHome(id=bind_homes._id_of("db", "/srv"), service="db", path="/srv", node_id="a", hostname="a")
OF_STACK = changed(ON_A, id="other", service="shop_web", node_id="c")
RELEASE = ran("b", kind=Task.KIND_RELEASE_COMMAND)
A_DOWN = node("a", state=DOWN)


@cases(
    last_task=("b", ran("a"), ran("b", slot=2), ran("z"), ended("c")),
    running_task_first=("a", writer("a"), writer("b", desired=SHUTDOWN), writer("c", STARTING)),
    starting=("b", writer("b", STARTING)),
    completed=("b", writer("b", COMPLETE)),
    crashed=("b", writer("b", FAILED, status__container__pid=7)),
    not_started=("", writer("a", ASSIGNED), writer("b", FAILED)),
    scaled_away=("", ran("b", REMOVE)),
    stored_after_task=("a", ran("b"), ON_A),
    stored_before_task=("b", ON_A, ran("b")),
    stored_while_running=("b", writer("b"), ON_A),
    scaling_down=("a", ON_A, writer("a"), writer("b", slot=2)),
    several_scaled_to_zero=("", service("db", "/srv", replicas=0), writer("a"), writer("b", slot=2)),
    one_scaled_to_zero=("a", service("db", "/srv", replicas=0), ON_A, writer("a")),
    release_command=("b", RELEASE),
    later_release_command=("a", ON_A, RELEASE),
    release_command_and_volume=("", WITH_VOLUME, RELEASE),
    several_writers=("", changed(CREATOR, spec__replicated__replicas=2), OF_STACK),
    began_as_one=("a", REPLICAS, ON_A),
    spread=("", REPLICAS, ON_A, writer("a"), writer("b", slot=2)),
    spread_and_stopped=("", REPLICAS, ON_A, ran("b", slot=2)),
    one_per_node=("", changed(REPLICAS, spec__task__placement__max_replicas=1), ON_A),
    disposable_files=("", changed(REPLICAS, spec__lost_after__duration=15), ON_A),
    own_slot=("a", PER_SLOT, ended("a", of=PER_SLOT), ended("b", of=PER_SLOT, slot=2)),
    created_by_stack=("c", CREATOR, OF_STACK),
    own_before_stack=("a", CREATOR, ON_A, OF_STACK),
    renamed=("c", changed(WRITER, spec__annotations__labels={STACK: "shop"}), OF_STACK),
    not_created=("", changed(WRITER, spec__annotations__labels={STACK: "shop"}), OF_STACK, service("shop_web", "/srv")),
    other_stack=("", CREATOR, changed(OF_STACK, service="blog_web")),
    other_path=("", CREATOR, changed(OF_STACK, path="/opt")),
    excluded_node=("", changed(CREATOR, spec__task__placement__constraints=["node.id!=c"]), OF_STACK),
    removed_node=("z", CREATOR, changed(OF_STACK, node_id="z")),
)
def test_the_home_of_a_path_is_where_its_last_writer_ran(expected, given):
    store = store_with(WRITER, *given)
    found = bind_homes.homes_of(task("", of=store.services.get("db")), store)
    assert "".join(found_home.node_id for found_home in found) == expected


def allowed(store):
    bindings = homes.bindings(store.tasks.get("db@"), store)
    assert not bindings or homes.follows_volumes(store.tasks.get("db@"), store)
    return ["".join(binding.node_ids) for binding in bindings]


@cases(
    at_home=(["a"], "abc", WRITER, ON_A),
    home_down=(["ab"], "ab", WRITER, ON_A, A_DOWN),
    home_drained=(["ab"], "abc", WRITER, ON_A, node("a", **DRAINED), node("c", **PAUSED)),
    home_removed=(["ab"], "b", WRITER, ON_A, NO_NODE_A),
    home_excluded=(["ab"], "abc", service("db", "/srv", where="node.id==b"), ON_A),
    home_shuts_down=(["ab"], "b", WRITER, ON_A, node("a", **SHUTTING_DOWN)),
    home_reboots=(["a"], "b", WRITER, ON_A, changed(A_DOWN, reboot__phase=NodeReboot.PHASE_REBOOTING)),
    not_created_elsewhere=(["ab"], "b", CREATOR, ON_A, A_DOWN),
    new_path_is_created=(["ab"], "b", service("db", "/srv", "/missing,bind-create-src"), ON_A, A_DOWN),
    volume_elsewhere=(["b", "ab"], "abc", WITH_VOLUME, ON_A, home("b"), node("b", "data", **DRAINED)),
    no_home=(["bc"], "bc", READER),
    everywhere=([], "abc", READER),
    nowhere=([], "", READER),
    on_node_that_is_down=(["b"], "ab", READER, A_DOWN),
    on_excluded_node=(["b"], "ab", service("db", "/srv,ro", where="node.id!=a")),
    one_off=([], "b", READER, task("", of=READER, kind=Task.KIND_RUN)),
    source_of_linked_service=(["b"], "b", service("db", "new"), service("web", "new,ro", "/srv,ro")),
    own_source_first=(["b"], "b", service("db", "new", "/srv,ro"), service("web", "new,ro", "/missing,ro")),
    volume_lost=(["", "ab"], "b", WITH_VOLUME, ON_A, A_DOWN, home("c")),
)
@on_virtual_time
async def test_a_task_goes_only_to_its_home_or_to_nodes_with_its_sources(expected, given):
    store = store_with(task("", of=given[1]), *given[1:])
    async with running(bind_tracker.BindTracker(store, CLOCK, having(given[0]))):
        assert allowed(store) == expected
        index = store.index
        await asyncio.sleep(6)
        assert store.index == index


DEVICE = "path,volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/srv"
BOUND = volume("path", options={"type": "none", "o": "bind", "device": "/srv"})
A_DRAINED = node("a", **DRAINED)


@cases(
    drained=(["a"], "bc", WRITER, A_DRAINED),
    lost=(["a"], "bc", WRITER, A_DOWN, cluster(spec__lost_after__duration=15)),
    removed=(["a"], "bc", WRITER, NO_NODE_A),
    excluded=(["a"], "bc", service("db", "/srv", where="node.id!=a")),
    one_shares_it=(["ac"], "b", WRITER, A_DRAINED),
    named=(["ab"], "bc", service("db", "/srv", where="node.hostname==b")),
    own_lost_after=(["abc"], "bc", changed(WRITER, spec__lost_after__duration=15), A_DRAINED),
    never_lost=(["a"], "bc", changed(WRITER, spec__lost_after__never=True), A_DRAINED),
    joined_again=(["ab"], "bc", WRITER, NO_NODE_A, node("b", description__hostname="a")),
    recovered=(["ac"], "bc", WRITER, NO_NODE_A, cluster(recovery__nodes=[{"id": "a", "replacement_id": "c"}])),
    replicas=(["a"], "bc", REPLICAS),
    drained_replicas=(["a"], "bc", REPLICAS, A_DRAINED),
    replicas_on_a_share=(["abc"], "", REPLICAS),
    device=(["a"], "bc", service("db", DEVICE), A_DRAINED),
    shared_device=(["abc"], "", service("db", DEVICE), A_DRAINED),
    device_of_a_cache=([], "bc", service("db", f"{DEVICE},on-loss=empty"), A_DRAINED),
    created_device=(["a"], "bc", service("db", "path"), node("a", BOUND, **DRAINED)),
    device_not_created_elsewhere=(["a"], "", service("db", "path"), node("a", BOUND, **DRAINED)),
)
@on_virtual_time
async def test_a_writer_takes_another_nodes_own_directory_only_if_the_user_says_so(expected, given):
    store = store_with(task("", of=given[1]), ON_A, *given[1:])
    async with running(bind_tracker.BindTracker(store, CLOCK, having("abc", local=given[0]))):
        assert allowed(store) == expected


@cases(
    writer=(math.inf, WRITER),
    one_per_slot=(math.inf, PER_SLOT),
    own_time=(5, changed(WRITER, spec__lost_after__duration=5)),
    time_of_the_swarm=(20, WRITER, cluster(spec__lost_after__duration=20)),
    reader=(15, READER),
    no_data=(15, service("db", "/var/run/docker.sock", "/dev/ttyUSB0", "/etc/localtime")),
    files_of_the_node=(15, service("db", "/etc/hosts", "/etc/resolv.conf", "/etc/passwd")),
    data_in_etc=(math.inf, service("db", "/etc/letsencrypt")),
    several_writers=(0, service("db", "/srv", replicas=2)),
)
def test_the_only_writer_of_a_bind_mount_waits_for_an_unreachable_node(expected, given):
    assert lost_after(given[0], store_with(*given).cluster) == expected


@on_virtual_time
async def test_the_search_follows_the_home_and_the_other_nodes():
    def obstacle():
        return homes.bindings(store.tasks.get("db@"), store)[0].obstacle

    store, holders = store_with(WRITER, ON_A, A_DOWN, writer("")), []
    assert "being checked" in obstacle()
    assert not homes.bindings(writer("", id="dry run"), store)
    async with running(bind_tracker.BindTracker(store, CLOCK, having(holders))):
        assert "no other available node" in obstacle()
        holders.append("b")
        await asyncio.sleep(6)
        assert "cannot take the task" in obstacle()
        await put(store, node("a"))
        await asyncio.sleep(6)
        assert not store.tasks.get("db@").HasField("bind_search")
        await put(store, A_DOWN)
        await asyncio.sleep(0.5)
        assert allowed(store) == ["ab"]


@on_virtual_time
async def test_a_new_task_waits_for_the_search_which_is_repeated():
    store, holders = store_with(READER, *map(node, "defg")), ["b"]
    assert not homes.bindings(task("", of=READER), store)
    assert allowed(store_with(READER, task("", of=READER))) == [""]
    async with running(bind_tracker.BindTracker(store, CLOCK, having(holders))):
        await put(store, task("", of=READER))
        for hostnames in (("b",), (*"bcdef", "1 more")):
            await asyncio.sleep(6)
            assert [binding.hostnames for binding in homes.bindings(store.tasks.get("db@"), store)] == [hostnames]
            holders += "cdefg"


@cases(
    task_starts=("b", writer("b")),
    task_moves=("b", writer("b"), ON_A),
    scaled_down=("b", WRITER, service("db", "/srv", replicas=2), writer("b")),
    replicas_on_one_node=("b", writer("b", slot=2, id="second"), REPLICAS, writer("b")),
    replicas_on_two_nodes=("", writer("c", slot=2), REPLICAS, writer("b")),
    first_of_several=("", writer("b"), REPLICAS, writer("", slot=2)),
    oldest_unused_home_is_dropped=("bc", writer("b"), changed(OF_STACK, id="oldest", node_id="a"), OF_STACK),
)
@on_virtual_time
async def test_a_home_is_stored_when_it_becomes_known(expected, given, monkeypatch):
    monkeypatch.setattr(bind_tracker, "_MAX_UNUSED", 1)
    store = store_with(WRITER, *given[1:])
    async with running(bind_tracker.BindTracker(store, CLOCK, None)):
        await put(store, given[0])
        await asyncio.sleep(1)
    assert "".join(sorted(stored.node_id for stored in store.bind_homes)) == expected


@cases(
    spread_before=("", writer("c", slot=2, id="second")),
    always_together=("b", writer("b", slot=2, id="second")),
    never_started_there=("b", writer("c", ASSIGNED, slot=2, id="second")),
    other_path_there=("b", task("c", of=service("db", "/opt", replicas=2), slot=2, id="second")),
)
@on_virtual_time
async def test_replicas_that_a_drain_has_gathered_get_no_home(expected, given):
    store = store_with(REPLICAS, writer("b"), *given)
    async with running(bind_tracker.BindTracker(store, CLOCK, None)):
        await asyncio.sleep(1)
        await store.update(lambda tx: tx.remove(tx.tasks.get("second")))
        await put(store, writer("b", slot=2, id="gathered"))
        await asyncio.sleep(1)
    assert "".join(found.node_id for found in bind_homes.homes_of(store.tasks.get("gathered"), store)) == expected


@on_virtual_time
async def test_the_record_of_a_spread_ends_with_its_service_and_is_no_home():
    record = BindHome(id="former", service="shop_web", path="/srv")
    store = store_with(CREATOR, record)
    assert not bind_homes.homes_of(task("", of=CREATOR), store)
    async with running(bind_tracker.BindTracker(store, CLOCK, None)):
        await put(store, task("b", of=CREATOR))
        await asyncio.sleep(1)
    assert [stored.node_id for stored in store.bind_homes] == ["b"]


ALL, CANNOT_START = having("abc"), ["cannot start on b, c"]


@cases(
    everywhere=([], ALL, [], [WRITER], A_DOWN),
    some=(["runs only on a,"], having("a"), [DB], [WRITER]),
    nowhere=(["cannot start on b, c", "check the bind source /srv on a"], having(""), [], [WRITER], A_DOWN),
    not_new=([], having(""), [READER], [WRITER]),
    created=([], having(""), [], [CREATOR]),
    global_service=(CANNOT_START, having("a"), [], [service("db", "/srv", replicas=None)]),
    bound_by_path=(CANNOT_START, having("a"), [service("db", "/opt")], [WRITER]),
    bound_by_volume=(CANNOT_START, having("a"), [], [WITH_VOLUME]),
    device=(["runs only on a,"], having("a"), [], [service("db", "new,volume-opt=o=bind,volume-opt=device=/srv")]),
    no_answer=(["check the bind source /srv on c"], having("abc", slow="c"), [], [WRITER]),
    other_engine=(["on b, /srv leads to Docker"], having("abc", other_engine="b"), [], [WRITER]),
    docker_state=(["has Docker's files"], ALL, [], [service("db", "/var/lib/docker")]),
    shared=(["shares /srv with web,"], ALL, [], [WRITER, service("web", "/srv,ro")]),
    shared_child=(["shares /srv with web,"], ALL, [service("web", "/srv/x")], [WRITER]),
    shared_parent=(["shares /srv/x with db,"], having("ab"), [WRITER], [service("web", "/srv/x")]),
    other_path=([], ALL, [service("web", "/srv2")], [WRITER]),
    only_read=([], ALL, [service("web", "/srv,ro")], [READER]),
    shared_with_global=([], ALL, [], [WRITER, service("web", "/srv", replicas=None)]),
    shared_on_one_node=(["runs only on a,"] * 2, having("a"), [], [WRITER, service("web", "/srv")]),
    created_together=([], ALL, [], [CREATOR, service("web", "/srv,bind-create-src")]),
    template=([], ALL, [], [PER_SLOT, changed(PER_SLOT, id="web", spec__annotations__name="web")]),
)
@on_virtual_time
async def test_a_deploy_describes_its_new_bind_sources(expected, given):
    before, after = ({listed.id: listed.spec for listed in services} for services in given[1:3])
    findings = await bind_sources.missing(after | {"removed": None}, before, store_with(*given[3:]), given[0])
    assert len(findings) == len(expected)
    assert all(map(says, findings, expected, strict=False)), findings


@pytest.mark.parametrize("event", [Without(writer("")), writer("b", ASSIGNED, id="db@")], ids=["removed", "placed"])
@on_virtual_time
async def test_a_search_is_stored_only_for_a_task_that_still_waits(event):
    store = store_with(WRITER, writer(""), writer("", desired=SHUTDOWN, id="stopped"))
    async with running(bind_tracker.BindTracker(store, CLOCK, having("b", slow="c"))):
        await put(store, event)
        await asyncio.sleep(10)
    assert not any(stored.HasField("bind_search") for stored in store.tasks)


def test_a_single_node_needs_no_search():
    assert allowed(store_with(READER, task("", of=READER), Without(node("b")), Without(node("c")))) == []


@cases(replicas=(["a", "b", "c"], READER), pinned=([], service("db", "/srv,ro", where="node.id==b")))
@on_virtual_time
async def test_replicas_share_a_search_which_needs_a_choice_of_nodes(expected, given):
    async def check(target, checked):
        asked.append(target.id)
        await asyncio.sleep(0.1)
        return CheckTaskResponse()

    asked, store = [], store_with(*given, *(task("", of=given[0], id=name) for name in "123"))
    async with running(bind_tracker.BindTracker(store, CLOCK, check)):
        assert all(stored.HasField("bind_search") for stored in store.tasks)
    # Storing the result is an event, which repeats the search once.
    assert sorted(set(asked)) == expected
    assert len(asked) <= 2 * len(expected)


@on_virtual_time
async def test_a_current_home_is_not_written_again():
    index = (store := store_with(WRITER, ON_A, writer("a"))).index
    async with running(bind_tracker.BindTracker(store, CLOCK, None)):
        assert store.index == index


@on_virtual_time
async def test_a_new_service_on_the_same_volume_restricts_a_waiting_task_at_once():
    store = store_with(owner := service("db", "new"), task("", of=owner))
    async with running(bind_tracker.BindTracker(store, CLOCK, having("b"))):
        await put(store, service("web", "new,ro", "/srv,ro"))
        await asyncio.sleep(0.5)
        assert allowed(store) == ["b"]
