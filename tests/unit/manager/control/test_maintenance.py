"""Requests for `flota run --volumes SERVICE.SLOT`, and the tasks that they keep from getting a node."""

import pytest
from google.protobuf import text_format

from flota.manager.clocks.clock import timestamp
from flota.manager.control.one_offs import create_run_task
from flota.manager.homes.placement.maintenance import why_waits
from flota.manager.volumes.backups.series import Series, running_task
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from flota.specs.ids import new_id
from flota.specs.task_states import is_maintenance
from flota.v1.control_pb2 import CreateRunTaskRequest
from flota.v1.specs_pb2 import BackupPlan
from flota.v1.types_pb2 import Platform, TaskState
from flota.worker.tasks.template import NodeFacts, expanded
from tests.unit.manager.control.users import BIND, copy, volume
from tests.unit.manager.problems.support import found

RUNNING, STARTING = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_STARTING
PENDING, FAILED = TaskState.TASK_STATE_PENDING, TaskState.TASK_STATE_FAILED
NO_SLOTS = "0", "x", "run-1", "2100001", "²", "9" * 5000
MEMBERS = volume("db-{{.Task.Slot}}") + " replicated { replicas: 3 }"


async def run(swarm, name="db.2", user="", volumes=True):
    request = CreateRunTaskRequest(service_id=name, command=["repair"], volumes=volumes)
    return await swarm.do(user, create_run_task, request, new_id())


async def change(swarm, stored, text):
    changed = text_format.Merge(text, copy(swarm.store.table(type(stored)).get(stored.id)))
    await swarm.cluster.put(changed)
    return changed


async def crash(swarm, seconds, ended_ago):
    """Add a task of db.2 that has crashed after running for `seconds`, or before it was ready if that is None."""
    task = copy(swarm.store.tasks.get((await swarm.cluster.add_task("db", 2, "w1", state=FAILED)).id))
    end = swarm.cluster.clock.now() - ended_ago
    task.desired_state = TaskState.TASK_STATE_SHUTDOWN
    task.status.timestamp.CopyFrom(timestamp(end))
    task.status.applied_at.CopyFrom(timestamp(end))
    if seconds is not None:
        task.running_since_on_node.CopyFrom(timestamp(end - seconds))
    await swarm.cluster.put(task)
    return task


@pytest.fixture(autouse=True)
async def _two_nodes(swarm):
    await swarm.cluster.add_node("w1")


@pytest.fixture
async def member(swarm):
    """The task of db.2, which does not get ready."""
    templates = "task { container { hostname: 'db-{{.Task.Slot}}' env: 'NAME={{.Task.Name}}' } }"
    await swarm.create("", "db", f"{MEMBERS} {templates}", "shop")
    return await swarm.cluster.add_task("db", 2, "w1", state=STARTING)


async def test_the_task_has_the_templates_and_the_node_of_its_slot(swarm, member):
    task = await run(swarm)
    container = expanded(task, NodeFacts("n1", "w1", Platform())).spec.container
    assert (container.hostname, container.env, container.mounts[0].source) == ("db-2", [f"NAME=db.2.{task.id}"], "db-2")
    assert task.node_id == member.node_id


async def test_only_the_slot_and_the_writers_of_its_volume_wait(swarm, member):
    await swarm.create("", "writer", volume("db-2"))
    await swarm.create("", "reader", volume("db-2", "read_only: true"))
    task = await run(swarm)
    assert why_waits(task, swarm.store) == "task db.2 has yet to stop"
    slots = ("db", 1), ("db", 2), ("writer", 1), ("reader", 1)
    pending = [await swarm.cluster.add_task(name, slot, state=PENDING) for name, slot in slots]
    waiting = "waits for task db.run-1, which has volume db-2"
    assert [why_waits(other, swarm.store) for other in pending] == ["", waiting, waiting, ""]
    await change(swarm, member, "status { state: TASK_STATE_SHUTDOWN }")
    assert not why_waits(task, swarm.store)
    await change(swarm, task, "status { state: TASK_STATE_FAILED }")
    assert not any(why_waits(other, swarm.store) for other in pending)


@pytest.mark.parametrize(
    ("crashes", "age", "is_healthy", "is_refused"),
    [
        # A task that has never crashed serves.
        ([], 1, False, True),
        # A task in a crash loop is stopped until it has run twice as long as the crashed ones, and for 10 s.
        ([1, 1, 1], 2, False, False),
        ([1, 1, 1], 12, False, True),
        ([40, 40, 40], 60, True, False),
        ([40, 40, 40], 90, True, True),
        # The long run before the first crash does not count.
        ([9000], 2, False, False),
        ([9000], 12, False, True),
        # A task that passes the health check that its predecessors never passed is repaired.
        ([None, None, None], 2, True, True),
    ],
)
async def test_a_ready_task_is_stopped_only_between_two_crashes(swarm, member, crashes, age, is_healthy, is_refused):
    for number, seconds in enumerate(crashes):
        last = await crash(swarm, seconds, ended_ago=age + 100 * (len(crashes) - number))
        await change(swarm, member, f"replaces: '{last.id}'")
    since = int(swarm.cluster.clock.now() - age)
    status = f"status {{ state: TASK_STATE_RUNNING container {{ healthy: {is_healthy} }} }}"
    await change(swarm, member, f"{status} running_since {{ seconds: {since} }}")
    if is_refused:
        with pytest.raises(
            FailedPrecondition, match=r"use `flota exec db.2 COMMAND`, or first run `flota service stop"
        ):
            await run(swarm)
    else:
        assert await run(swarm)


async def test_an_unhealthy_task_is_no_obstacle(swarm, member):
    await change(swarm, member, "status { state: TASK_STATE_RUNNING unready: true }")
    assert await run(swarm)


@pytest.mark.usefixtures("member")
async def test_a_second_command_and_another_services_writer_are_refused(swarm):
    task = await run(swarm)
    with pytest.raises(FailedPrecondition, match=f"end of task db.run-1, or run `flota task kill {task.id}`"):
        await run(swarm)
    await swarm.cluster.add_task("db", 3, "w1", state=STARTING)
    await swarm.create("", "dump", volume("db-3"))
    writer = await swarm.cluster.add_task("dump", 1, "w1")
    with pytest.raises(FailedPrecondition, match="writes to volume db-3 too: first run `flota service stop dump`"):
        await run(swarm, "db.3")
    await change(swarm, writer, "desired_state: TASK_STATE_SHUTDOWN")
    assert await run(swarm, "db.3")


@pytest.mark.usefixtures("member")
@pytest.mark.parametrize(
    ("name", "error", "words"),
    [
        ("db", FailedPrecondition, "name one, as in `flota run --volumes db.SLOT COMMAND`"),
        ("db.1", FailedPrecondition, "task db.1 has had no node yet"),
        ("db.4", NotFound, "service db has no slot 4"),
        *((f"db.{slot}", InvalidArgument, "a replica's number") for slot in NO_SLOTS),
        ("db.", NotFound, "service db. not found"),
        ("other.1", NotFound, "service other.1 not found"),
        ("job.1", InvalidArgument, "is a job"),
        ("web.1", InvalidArgument, "writes to no named volume or bind mount"),
        ("agent.w9", NotFound, "no such node: w9"),
        ("agent.w1", NotFound, "no task on node w1"),
    ],
    ids=lambda value: value[:12] if isinstance(value, str) else "",
)
async def test_a_name_without_a_usable_slot_is_refused(swarm, name, error, words):
    await swarm.create("", "job", volume("jobs") + " replicated_job {}")
    await swarm.create("", "agent", volume("agents") + " global {}")
    await swarm.create("", "web")
    with pytest.raises(error, match=words):
        await run(swarm, name)


@pytest.mark.usefixtures("member")
async def test_a_slot_needs_volumes_unless_it_is_part_of_a_services_name(swarm):
    with pytest.raises(InvalidArgument, match="a slot needs --volumes"):
        await run(swarm, volumes=False)
    await swarm.create("", "plain", volume("plain") + " stopped: true")
    dotted = await change(swarm, swarm.cluster.service("plain"), "spec { annotations { name: 'db.2' } }")
    task = await run(swarm)
    assert (task.service_id, is_maintenance(task)) == (dotted.id, False)
    await swarm.cluster.add_task("db.2", 1, "w1", state=FAILED)
    await change(swarm, task, "status { state: TASK_STATE_COMPLETE }")
    assert is_maintenance(await run(swarm, "db.2.1"))


@pytest.mark.usefixtures("member")
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("status { state: NODE_STATE_DOWN }", "node w1, which has volume db-2, is down"),
        ("spec { availability: NODE_AVAILABILITY_PAUSE }", "--availability active w1"),
    ],
)
async def test_a_node_that_cannot_run_the_command_is_refused(swarm, text, words):
    await change(swarm, swarm.cluster.node("w1"), text)
    with pytest.raises(FailedPrecondition, match=words):
        await run(swarm)


async def test_replicas_that_share_their_only_volume_have_to_stop_first(swarm):
    await swarm.create("", "db", volume("data") + " replicated { replicas: 3 }")
    await swarm.cluster.add_task("db", 2, "w1", state=FAILED)
    with pytest.raises(FailedPrecondition, match="share data: first run `flota service stop db`"):
        await run(swarm)
    await change(swarm, swarm.store.services.by_name("db"), "spec { stopped: true }")
    assert is_maintenance(await run(swarm))


async def test_only_a_named_slot_stops_a_starting_task(swarm):
    await swarm.create("", "db", volume("data"))
    await swarm.cluster.add_task("db", 2, "w1", state=STARTING)
    with pytest.raises(FailedPrecondition, match=r"`flota service stop db`, or .* `flota run --volumes db.SLOT"):
        await run(swarm, "db")
    task = await run(swarm, "db.2")
    assert task.one_off.replica_slot == 2


@pytest.mark.usefixtures("member")
async def test_only_those_who_may_enter_the_task_may_hold_its_slot(swarm):
    for name, text, stack in ("bank", MEMBERS, "bank"), ("host", BIND, "shop"):
        await swarm.create("", name, text, stack)
        await swarm.cluster.add_task(name, 1, "m1", state=STARTING)
    for user, name in ("viewer", "db.2"), ("ben", "bank.1"), ("ben", "host.1"):
        with pytest.raises(PermissionDenied):
            await run(swarm, name, user)
    assert await run(swarm, "db.2", "ben")
    assert await run(swarm, "host.1")


async def test_the_commands_of_a_backup_do_not_run_in_a_maintenance_task(swarm, member):
    await change(swarm, await run(swarm), "status { state: TASK_STATE_RUNNING }")
    series = Series(BackupPlan(), "db-2", member.node_id, False, swarm.cluster.service("db"))
    assert running_task(series, swarm.store) is None


async def test_the_problem_of_a_crash_loop_names_the_command(swarm, member):
    for ago in (30, 20, 10):
        await crash(swarm, 1, ago)
    await change(swarm, member, "restarts { attempts: 3 }")
    [problem] = await found(swarm.store, swarm.cluster.clock.now(), "service-crashing")
    assert "flota logs db; to repair volume db-2: flota run --volumes db.2 COMMAND" in str(problem)


@pytest.mark.parametrize("service_status", ["", "update_status { state: STATE_UPDATING }"])
async def test_the_problem_of_missing_replicas_names_the_task_that_the_slot_waits_for(swarm, member, service_status):
    for slot in (1, 3):
        await swarm.cluster.add_task("db", slot, "m1")
    await change(swarm, swarm.cluster.service("db"), service_status)
    await run(swarm)
    await swarm.cluster.add_task("db", 2, state=PENDING)
    await change(swarm, member, "desired_state: TASK_STATE_SHUTDOWN")
    await change(swarm, member, "status { state: TASK_STATE_SHUTDOWN error: 'killed' }")
    [problem] = await found(swarm.store, swarm.cluster.clock.now(), "service-replicas")
    assert problem.text == "service db has 2 of 3 replicas: waits for task db.run-1, which has volume db-2"
