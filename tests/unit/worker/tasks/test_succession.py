"""Which tasks of a node wait for each other, and what the node repeats to its managers."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest
from prometheus_client import REGISTRY

from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import ContainerHealth, TaskStatus
from flota.worker.runtime.container import Phase
from flota.worker.tasks.journal import Remembered
from flota.worker.tasks.state_machine import COMPLETE, FAILED, READY, RUNNING, SHUTDOWN, STARTING
from flota.worker.tasks.tasks import Tasks
from tests.unit.worker.node import Node, found, task, virtual
from tests.unit.worker.tasks.support import CHECKED, ID, VOLUME, task_with
from tests.unit.worker.workers import Worker, named, settle, update

WRITER, READER = {"mounts": [VOLUME]}, {"mounts": [VOLUME | {"read_only": True}]}
BINDER = {"mounts": [VOLUME | {"type": "TYPE_BIND", "source": "/data"}]}
ANONYMOUS = VOLUME | {"source": "", "target": "/cache"}
STOPPING, JOB = {"desired_state": SHUTDOWN}, {"job_iteration": {"index": 1}}


def worker_with(old, phase=Phase.RUNNING, **status):
    """Return a worker that has adopted a task, whose program ignores SIGTERM."""
    node, journal, report, forgotten = Node(obeys={}), Mock(written=AsyncMock()), Mock(), Mock()
    node.take(ID)
    tasks = Tasks(node.parts(), journal, report, forgotten)
    known = Remembered(old, TaskStatus(**{"state": RUNNING, **status}), PreparedTask(image_id="old"))
    tasks.start({ID: known}, {ID: found(phase)})
    return SimpleNamespace(node=node, tasks=tasks, journal=journal, report=report, forgotten=forgotten)


@pytest.mark.parametrize(
    ("old", "state", "new", "waits"),
    [
        (STOPPING, RUNNING, {}, True),
        ({"set_aside": {}}, RUNNING, {}, True),
        ({}, RUNNING, {}, False),
        (STOPPING, RUNNING, {"replaces": ""}, False),
        (STOPPING, RUNNING, {"slot": 4}, False),
        (STOPPING, RUNNING, {"service_id": "other"}, False),
        (STOPPING | {"service_id": ""}, RUNNING, {"service_id": ""}, False),
        (STOPPING, RUNNING, {"on_trial": True}, False),
        (STOPPING, RUNNING, {"on_trial": True, "container": BINDER}, True),
        (STOPPING | {"container": WRITER}, RUNNING, {"slot": 4, "container": WRITER}, True),
        (STOPPING | {"container": WRITER}, SHUTDOWN, {"slot": 4, "container": WRITER}, False),
        ({"container": WRITER}, RUNNING, {"slot": 4, "container": WRITER}, False),
        (STOPPING | {"container": READER}, RUNNING, {"slot": 4, "container": WRITER}, False),
        (STOPPING | {"container": WRITER}, RUNNING, {"slot": 4, "container": BINDER}, False),
        (
            STOPPING | {"container": {"mounts": [ANONYMOUS]}},
            RUNNING,
            {"slot": 4, "container": {"mounts": [ANONYMOUS, VOLUME]}},
            False,
        ),
        (JOB, COMPLETE, JOB, True),
        (JOB, FAILED, JOB, False),
        (JOB, COMPLETE, {"job_iteration": {"index": 2}}, False),
        ({}, COMPLETE, {}, False),
    ],
)
@virtual
async def test_a_task_waits_only_for_its_slot_its_volumes_or_its_completed_job(old, state, new, waits):
    tasks = worker_with(task_with(**old), state=state).tasks
    tasks.apply(update(task_with(**{"id": "new", "replaces": ID, **new})), complete=False)
    await asyncio.sleep(0.1)
    assert tasks.status("new").message.startswith("waiting for its predecessor" if waits else "started")


@pytest.mark.parametrize(
    ("state", "stored", "complete", "is_repeated"),
    [
        (RUNNING, {}, True, False),
        (RUNNING, {"state": STARTING}, True, True),
        (RUNNING, {"state": STARTING}, False, False),
        (RUNNING, {"container": {"listening_ports": [80]}}, True, True),
        (RUNNING, {"container": {"served_ports_closed": True}}, True, True),
        (RUNNING, {"container": {"awaits_ports": True}}, True, True),
        (FAILED, {"container": {"listening_ports": [80]}}, True, False),
    ],
)
@virtual
async def test_a_full_assignment_is_answered_with_the_statuses_that_it_lacks(state, stored, complete, is_repeated):
    worker = worker_with(task(), state=state)
    worker.tasks.apply(update(task_with(status={"state": state, **stored})), complete)
    assert worker.report.mock_calls == [call(ID, TaskStatus(state=state))] * is_repeated


@pytest.mark.parametrize(
    ("state", "phase", "fields", "is_alive", "is_confirmed"),
    [
        (RUNNING, Phase.RUNNING, {}, True, True),
        (READY, Phase.CREATED, {}, False, True),
        (STARTING, Phase.CREATED, {}, True, False),
        (RUNNING, Phase.RUNNING, {}, False, False),
        (RUNNING, Phase.ENDED, {}, True, False),
        (RUNNING, Phase.RUNNING, STOPPING, True, False),
    ],
)
@virtual
async def test_a_task_that_is_presumed_lost_is_confirmed_only_if_it_goes_on(
    state, phase, fields, is_alive, is_confirmed
):
    worker = worker_with(task(), phase, state=state)
    if not is_alive:
        worker.node.end(ID, 1)
    worker.tasks.apply(update(task_with(set_aside={}, status={"state": state}, **fields)), complete=False)
    assert worker.report.mock_calls == [call(ID, TaskStatus(state=state, confirmed=True))] * is_confirmed


@virtual
async def test_queries_metrics_and_the_journal_follow_a_task_until_it_is_forgotten():
    def counted():
        samples = ("flota_worker_container_starts_total", {}), ("flota_worker_tasks_ended_total", {"state": "failed"})
        return [REGISTRY.get_sample_value(*sample) or 0 for sample in samples]

    worker, before = worker_with(task_with(READER)), counted()
    tasks, new = worker.tasks, task_with(WRITER | {"healthcheck": CHECKED}, id="new")
    worker.node.listening = {80}
    tasks.apply([*update(new, task_with(id="attachment", attachment_of="box")), AssignmentChange(network={})], False)
    assert (len(tasks), tasks.running_ids(), tasks.image_id("new"), worker.node.held) == (2, [ID], "", {ID: "old"})
    await settle()
    assert (tasks.get("new"), tasks.image_id("new"), tasks.health("new").state) == (
        new,
        "sha256:1",
        ContainerHealth.STATE_HEALTHY,
    )
    assert not any(query("other") for query in (tasks.get, tasks.status, tasks.image_id, tasks.health, tasks.clients))
    assert [tasks.only_reads(name, "data") for name in (ID, "new", "other")] == [True, False, False]

    worker.node.delays["kill"] = 2
    evicting = asyncio.create_task(tasks.evict("new", "disk full"))
    await asyncio.sleep(1)
    assert (tasks.running, tasks.running_ids()) == (2, [ID])
    await evicting
    assert (tasks.by_state(), tasks.status("new").error, set(worker.node.exits)) == (
        {"running": 1, "failed": 1},
        "disk full",
        {ID},
    )
    assert counted() == [number + 1 for number in before]
    records = [record.args for record in worker.journal.observed.mock_calls if record.args[0] == "new"]
    assert {(status.state, bool(prepared)) for _, status, prepared, *_ in records} == {
        (READY, True),
        (STARTING, False),
        (RUNNING, False),
        (FAILED, False),
    }

    worker.journal.reset_mock()
    ended, stopped = task_with(id="new", status={"state": FAILED}), task_with(id="new", **STOPPING)
    removals = [AssignmentChange(task={"id": name}, action="ACTION_REMOVE") for name in ("new", "other")]
    tasks.apply([*update(new, ended, stopped), *removals], complete=False)
    await settle()
    assert worker.journal.mock_calls == [call.assigned(ended), call.assigned(stopped), call.forget("new")]
    worker.forgotten.assert_called_once_with(stopped)


@pytest.mark.parametrize(("kill", "seconds"), [(True, 0), (False, 10)])
@virtual
async def test_a_leaving_node_removes_unknown_containers_and_erases_its_journal(tmp_path, kill, seconds):
    node = Node(obeys={})
    node.take("unknown")
    worker = Worker(tmp_path, node, {"unknown": found(Phase.RUNNING)})
    worker.tasks.apply(update(task()), complete=False)
    await settle()
    assert await worker.tasks.remove_all(kill) == 2
    assert (asyncio.get_running_loop().time() - 5, node.exits, (tmp_path / "journal").read_bytes()) == (
        seconds,
        {},
        b"",
    )
    worker.tasks.reopen()
    worker.tasks.apply(update(named("next")), complete=False)
    await worker.crash()
    worker.tasks.apply(update(named("late")), complete=False)
    assert (worker.known(), asyncio.all_tasks()) == ({"next"}, {asyncio.current_task()})


@virtual
async def test_an_adopted_task_that_has_ended_holds_no_image():
    assert worker_with(task(), state=FAILED).node.held == {}


@virtual
async def test_a_node_that_has_ended_its_writers_accepts_no_new_one():
    tasks = worker_with(task_with(WRITER)).tasks
    assert await tasks.end_writers() == []
    tasks.apply(update(task_with(WRITER, id="new")), complete=False)
    assert tasks.get("new") is None


@virtual
async def test_a_leaving_node_erases_its_journal_at_once_and_again_after_a_hanging_task():
    worker = worker_with(task())
    worker.node.delays["kill"] = 100
    await worker.tasks.remove_all(kill=True)
    assert worker.journal.mock_calls[-2:] == [call.compact(), call.written()]
    await asyncio.sleep(100)
    assert worker.journal.mock_calls[-2:] == [call.forget(ID), call.compact()]


@virtual
async def test_the_start_time_in_the_metrics_lasts_from_the_assignment_until_the_task_runs():
    worker, metric = worker_with(task()), "flota_worker_container_start_seconds_sum"
    await settle()
    before = REGISTRY.get_sample_value(metric)
    worker.tasks.apply(update(task_with(id="new", one_off={"attached": True})), complete=False)
    await asyncio.sleep(3)
    with worker.tasks.clients("new").attached():
        await settle()
    assert REGISTRY.get_sample_value(metric) == pytest.approx(before + 3)


@pytest.mark.parametrize(
    ("on_loss", "state", "expected"), [("COPY", READY, True), ("COPY", SHUTDOWN, False), ("EMPTY", READY, False)]
)
@virtual
async def test_a_writer_that_waits_for_its_start_may_fail_over(on_loss, state, expected):
    writer = task_with({"mounts": [VOLUME | {"volume_on_loss": f"ON_LOSS_{on_loss}"}]}, desired_state=state)
    tasks = worker_with(writer, Phase.CREATED, state=state).tasks
    assert (tasks.running, tasks.may_fail_over) == (0, expected)
    await tasks.stop()
