"""A node's task manager: applying assignments, and recovering after a restart."""

import asyncio
import signal
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from flota.rpc.errors import FailedPrecondition
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount, TaskState
from flota.worker import process
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.container import Phase
from flota.worker.tasks.hooks import STEP_SUFFIX
from flota.worker.tasks.journal import Journal
from tests.unit.worker.node import Node, StuckStepNode, found, virtual
from tests.unit.worker.workers import Worker, named, settle, update

RUNNING = TaskState.TASK_STATE_RUNNING


def removal(name: str) -> list[AssignmentChange]:
    return [AssignmentChange(action=AssignmentChange.ACTION_REMOVE, task=Task(id=name))]


@virtual
async def test_assignments_start_and_remove_tasks(tmp_path: Path) -> None:
    worker = Worker(tmp_path, Node())
    worker.tasks.apply(update(named("a"), named("b")), complete=True)
    await settle()
    assert worker.reports == {"a": "RUNNING", "b": "RUNNING"}
    assert (worker.tasks.running, worker.tasks.by_state()) == (2, {"running": 2})
    worker.tasks.apply(removal("a"), complete=False)
    await settle()
    assert worker.reports["a"] == "SHUTDOWN"
    assert worker.known() == {"b"}
    worker.tasks.apply(update(named("c")), complete=True)
    await settle()
    assert worker.known() == {"c"}
    worker.tasks.apply(removal("nobody"), complete=False)
    assert list(worker.node.exits) == ["c"]


@virtual
async def test_a_status_that_the_managers_lack_is_reported_again(tmp_path: Path) -> None:
    worker = Worker(tmp_path, Node())
    worker.tasks.apply(update(named("a")), complete=True)
    await settle()
    worker.reports.clear()
    worker.tasks.apply(update(named("a", RUNNING)), complete=True)
    assert worker.reports == {}
    worker.tasks.apply(update(named("a", TaskState.TASK_STATE_PREPARING)), complete=True)
    assert worker.reports == {"a": "RUNNING"}


@virtual
async def test_a_task_that_is_assigned_again_during_its_removal_reports_its_end_again(tmp_path: Path) -> None:
    worker = Worker(tmp_path, Node(delays={"remove": 60}))
    worker.tasks.apply(update(named("removed"), named("kept")), complete=True)
    await settle()
    worker.tasks.apply(removal("removed"), complete=False)
    await settle()
    worker.reports.clear()
    worker.tasks.apply(update(named("removed"), named("kept")), complete=False)
    assert worker.reports == {"removed": "SHUTDOWN"}


@virtual
async def test_tasks_are_recovered_after_a_restart_before_any_manager_is_reachable(tmp_path: Path) -> None:
    node = Node(delays={"find": 0.0})
    first = Worker(tmp_path, node)
    first.tasks.apply(update(named("runs"), named("ended")), complete=True)
    await settle()
    node.end("ended", 3)
    await settle()
    first.tasks.apply(update(named("prepares")), complete=False)
    await first.crash()
    node.notes.clear()

    second = Worker(tmp_path, node, {"runs": found(Phase.RUNNING)})
    await settle()
    assert second.known() == {"runs", "ended", "prepares"}
    # A task without a container waits for the managers' assignments. A running task does not wait.
    assert [note for note in node.notes if note in ("find", "create", "launch")] == []
    node.end("runs", 4)
    await settle()
    assert second.reports == {"runs": "FAILED"}
    second.tasks.apply(update(named("prepares"), named("ended", RUNNING)), complete=True)
    await settle()
    assert second.reports == {"runs": "FAILED", "ended": "FAILED", "prepares": "RUNNING"}
    assert second.known() == {"ended", "prepares"}


@virtual
async def test_a_container_missing_from_the_journal_is_kept_only_if_it_is_assigned(tmp_path: Path) -> None:
    node = Node()
    node.take("a")
    node.take("b")
    worker = Worker(tmp_path, node, {"a": found(Phase.RUNNING), "b": found(Phase.RUNNING)})
    await settle()
    assert node.notes == []
    worker.tasks.apply(update(named("a", RUNNING)), complete=True)
    await settle()
    assert worker.tasks.running == 1
    assert list(node.exits) == ["a"]


@virtual
async def test_a_task_that_is_already_rejected_is_not_started(tmp_path: Path) -> None:
    worker = Worker(tmp_path, Node())
    worker.tasks.apply(update(named("a", TaskState.TASK_STATE_REJECTED)), complete=True)
    await settle()
    assert worker.node.created == []
    assert worker.reports == {}


@virtual
async def test_a_leaving_node_accepts_no_new_tasks(tmp_path: Path) -> None:
    node = Node(obeys={})
    worker = Worker(tmp_path, node)
    worker.tasks.apply(update(named("a"), named("b")), complete=True)
    await settle()
    assert await worker.tasks.remove_all(kill=True) == 2
    assert (tmp_path / "journal").read_bytes() == b""
    assert asyncio.get_running_loop().time() == 5.0
    worker.tasks.apply(update(named("c")), complete=True)
    await settle()
    assert worker.known() == set()
    worker.journal.close()
    assert Journal(tmp_path / "journal").open() == {}


@virtual
async def test_a_leaving_node_ends_its_session_once_its_volume_writers_have_stopped(tmp_path: Path) -> None:
    worker = Worker(tmp_path, Node(obeys={}))
    db = named("db")
    db.spec.container.mounts.add(type=Mount.TYPE_BIND, source="/share", target="/data")
    worker.tasks.apply(update(db, named("web")), complete=True)
    await settle()
    at_goodbye = {}

    async def leave() -> None:
        at_goodbye.update(worker.reports)

    leaving = AsyncMock(_tasks=worker.tasks)
    leaving._swarm.components.session.leave = leave
    assert await process.Worker.remove_all(leaving, kill=False) == 2
    assert at_goodbye == {"db": "SHUTDOWN", "web": "RUNNING"}
    assert worker.known() == set()
    worker.journal.close()


@virtual
async def test_a_node_that_cannot_save_a_volumes_files_leaves_only_by_force(tmp_path: Path) -> None:
    full = OSError("No space left on device")
    node = Node(image=ImageConfig(volumes=("/data",)), with_files={"db/volumes/0"}, failures={"save": [full, full]})
    worker = Worker(tmp_path, node)
    worker.tasks.apply(update(named("db")), complete=True)
    await settle()
    leaving = AsyncMock(_tasks=worker.tasks)
    with pytest.raises(FailedPrecondition, match="stays in the swarm: cannot save the VOLUME /data of service web"):
        await process.Worker.remove_all(leaving, kill=False)
    assert worker.known() == {"db"}
    assert await process.Worker.remove_all(leaving, kill=False, force=True) == 1
    await worker.crash()


@pytest.mark.parametrize("step", ["kill", "detach", "remove"])
@pytest.mark.parametrize("end", ["leave", "shutdown"])
@virtual
async def test_a_hanging_task_does_not_block_its_nodes_leave_or_shutdown(tmp_path: Path, step: str, end: str) -> None:
    worker = Worker(tmp_path, Node(obeys={}, delays={step: 1000.0}))
    worker.tasks.apply(update(named("a")), complete=True)
    await settle()
    async with asyncio.timeout(25 if step == "kill" else 135):
        await (worker.tasks.remove_all(kill=False) if end == "leave" else worker.tasks.end_all())
    assert "a" in worker.node.exits
    await asyncio.sleep(1000)
    assert not worker.node.exits
    await worker.crash()


@virtual
async def test_a_node_with_a_writer_that_survives_sigkill_leaves_only_by_force(tmp_path: Path) -> None:
    worker = Worker(tmp_path, Node(obeys={}, delays={"kill": 1000.0}))
    db = named("db")
    db.spec.container.mounts.add(type=Mount.TYPE_BIND, source="/share", target="/data")
    worker.tasks.apply(update(db, named("web")), complete=True)
    await settle()
    leaving = AsyncMock(_tasks=worker.tasks)
    async with asyncio.timeout(60):
        with pytest.raises(FailedPrecondition, match=r"stays in the swarm: task web\.3\.db survives SIGKILL"):
            await process.Worker.remove_all(leaving, kill=False)
        leaving._swarm.components.session.leave.assert_not_awaited()
        assert worker.reports["web"] == "RUNNING"
        assert await process.Worker.remove_all(leaving, kill=False, force=True) == 2
    leaving._swarm.components.session.leave.assert_awaited_once()
    await worker.crash()


@virtual
async def test_an_image_is_held_as_long_as_its_task_may_run(tmp_path: Path) -> None:
    node = Node()
    first = Worker(tmp_path, node)
    first.tasks.apply(update(named("a")), complete=True)
    await settle()
    await first.crash()
    node.held.clear()
    second = Worker(tmp_path, node, {"a": found(Phase.RUNNING)})
    assert node.held == {"a": "sha256:1"}
    node.end("a", 0)
    await settle()
    assert node.held == {}
    assert second.reports == {"a": "COMPLETE"}


@virtual
async def test_a_replacement_task_starts_only_after_its_predecessor_has_ended(tmp_path: Path) -> None:
    worker = Worker(tmp_path, Node(obeys={signal.SIGTERM: 8}))
    worker.tasks.apply(update(named("old")), complete=True)
    await settle()
    old, new, other_slot = named("old", RUNNING), named("new"), named("other")
    old.desired_state, new.replaces = TaskState.TASK_STATE_SHUTDOWN, "old"
    other_slot.slot, other_slot.replaces = 1, "gone"
    worker.tasks.apply(update(new, other_slot, old), complete=True)
    await settle()
    assert worker.reports == {"old": "RUNNING", "new": "STARTING", "other": "RUNNING"}
    assert worker.tasks.status("new").message == "waiting for its predecessor old on this node"
    assert worker.tasks.running == 2
    await settle()
    assert worker.reports == {"old": "SHUTDOWN", "new": "RUNNING", "other": "RUNNING"}


@pytest.mark.parametrize("service_id", ["s1", "other"])
@virtual
async def test_a_volume_gets_no_new_writer_while_a_step_survives_sigkill(tmp_path: Path, service_id: str) -> None:
    node, old, new = StuckStepNode(), named("old"), named("new")
    for one in (old, new):
        one.spec.container.mounts.add(type=Mount.TYPE_VOLUME, source="data", target="/data")
    old.spec.container.pre_start.add(command=["migrate"], per_replica=True)
    worker = Worker(tmp_path, node)
    worker.tasks.apply(update(old), complete=True)
    await settle()
    old.desired_state, new.service_id = TaskState.TASK_STATE_SHUTDOWN, service_id
    worker.tasks.apply(update(old, new), complete=True)
    await asyncio.sleep(60)
    assert worker.reports == {"old": "STARTING", "new": "STARTING"}
    node.end("old" + STEP_SUFFIX, 137)
    await settle()
    assert worker.reports == {"old": "SHUTDOWN", "new": "RUNNING"}


@pytest.mark.parametrize(("source", "waits"), [("/srv/db", True), ("/var/run/docker.sock", False)])
@virtual
async def test_a_bind_source_gets_no_new_writer_while_another_service_stops(tmp_path: Path, source, waits) -> None:
    old, new = named("old"), named("new")
    for one in (old, new):
        one.spec.container.mounts.add(type=Mount.TYPE_BIND, source=source, target="/data")
    worker = Worker(tmp_path, Node(obeys={}))
    worker.tasks.apply(update(old), complete=True)
    await settle()
    old.desired_state, new.service_id = TaskState.TASK_STATE_SHUTDOWN, "renamed"
    worker.tasks.apply(update(old, new), complete=True)
    await settle()
    assert (worker.reports["old"], worker.reports["new"] != "RUNNING") == ("RUNNING", waits)
    worker.journal.close()


@pytest.mark.parametrize(
    ("former_source", "ran_beside", "waits"),
    [("/srv/media", True, False), ("/srv/media", False, True), ("/srv/other", True, True)],
)
@virtual
async def test_a_writer_does_not_wait_for_a_service_beside_which_it_wrote(tmp_path, former_source, ran_beside, waits):
    former, slow, new = named("former"), named("slow"), named("new")
    slow.service_id = "queue"
    slow.spec.container.stop_grace_period.seconds = 600
    for one, source in ((former, former_source), (slow, "/srv/media"), (new, "/srv/media")):
        one.spec.container.mounts.add(type=Mount.TYPE_BIND, source=source, target="/data")
    worker = Worker(tmp_path, node := Node(obeys={}))
    worker.tasks.apply(update(former, *([slow] if ran_beside else [])), complete=True)
    await asyncio.sleep(1)
    node.end("former", 0)
    await asyncio.sleep(1)
    worker.tasks.apply(update(former, slow), complete=True)
    await asyncio.sleep(1)
    slow.desired_state = TaskState.TASK_STATE_SHUTDOWN
    worker.tasks.apply(update(former, slow, new), complete=True)
    await asyncio.sleep(1)
    assert (worker.reports["slow"], worker.reports["new"] != "RUNNING") == ("RUNNING", waits)
    worker.journal.close()


@pytest.mark.parametrize(("hook_seconds", "runs_again"), [(0, False), (20, True)])
@virtual
async def test_a_restarted_worker_repeats_only_an_unfinished_post_start_whatever_its_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hook_seconds: int, runs_again: bool
) -> None:
    monkeypatch.setattr("flota.worker.tasks.controller.AWAITS_HEALTH", "reworded")
    node, task = Node(delays={"hook": hook_seconds}), named("a")
    task.spec.container.post_start.add(command=["hello"])
    task.spec.container.healthcheck.test[:] = ["CMD", "true"]
    first = Worker(tmp_path, node)
    first.tasks.apply(update(task), complete=True)
    await settle()
    assert first.reports == {"a": "STARTING"}
    await first.crash()
    node.notes.clear()

    second = Worker(tmp_path, node, {"a": found(Phase.RUNNING)})
    await asyncio.sleep(100)
    assert (second.reports, "hook hello" in node.notes) == ({"a": "RUNNING"}, runs_again)
