"""What a controller reports about its task, and what it waits for before it acts."""

import asyncio
import signal
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest

from flota.specs.ids import container_id
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import AWAITS_HEALTH, LEASE_KILL_ERROR
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import ContainerHealth, ContainerStatus, TaskStatus
from flota.worker.images.config import ImageConfig
from flota.worker.images.errors import RateLimited
from flota.worker.runtime.container import BadProgram, ContainerError, Exit, Phase, WrongStorage
from flota.worker.runtime.execution.processes import Completed
from flota.worker.tasks.state_machine import COMPLETE, FAILED, READY, RUNNING, SHUTDOWN, STARTING
from flota.worker.tasks.teardown import STUCK
from tests.unit.worker.node import REMOVE, Life, Node, found, task, virtual
from tests.unit.worker.tasks.support import CHECKED, ID, VOLUME, adopted, node_with, task_with
from tests.unit.worker.workers import settle


@virtual
async def test_a_status_describes_the_container_at_each_stage():
    node = Node(ImageConfig(volumes=("/data/inner", "/other")))
    node.refresh, node.has_written = AsyncMock(return_value="the registry is down"), lambda *_: True
    shipped = {"type": "TYPE_IMAGE", "source": "busybox", "target": "/files", "image_writable": True}
    spec = {
        "mounts": [VOLUME | {"source": "{{.Node.Hostname}}"}, shipped],
        "healthcheck": CHECKED | {"start_period": {"seconds": 9}},
    }
    life = Life(node, task_with(spec, desired_state=READY))
    await settle()
    assert (life.controller.status.HasField("container"), life.controller.status.error, life.controller.health) == (
        False,
        "",
        None,
    )
    life.want(RUNNING)
    await asyncio.sleep(1)
    starting = life.controller.status
    await life.until("RUNNING")
    running = life.controller.status
    await settle()
    node.exits[ID].set_result(Exit(137, oom_killed=True, node_was_full=True))
    await settle()
    always = {
        "container_id": container_id(ID),
        "started_at": starting.timestamp,
        "hidden_volumes": [{"target": "/data", "image_path": "/data/inner"}],
        "unmounted_volumes": ["/other"],
        "node_volume_names": {"{{.Node.Hostname}}": "host-one"},
    }
    assert (starting.message, starting.timestamp.seconds > 0) == (AWAITS_HEALTH, True)
    assert starting.container == ContainerStatus(pid=4711, health_start_period={"seconds": 9}, **always)
    always["running_at"] = running.timestamp
    assert running.container == ContainerStatus(pid=4711, healthy=True, **always)
    assert "the registry is down" in running.error
    assert life.states[-3:] == ["RUNNING", "RUNNING", "FAILED"]
    assert life.controller.status.causes == [running.CAUSE_OOM_ON_NODE]
    ended = life.controller.status.container
    ended.ClearField("first_ended_at")
    assert ended == ContainerStatus(
        exit_code=137, oom_killed=True, node_was_full=True, written_paths=["/files"], **always
    )


@pytest.mark.parametrize(
    ("fields", "exit", "state", "code"),
    [
        ({}, Exit(None, by_reboot=True), "FAILED", -1),
        ({}, Exit(126, start_failure="wrong format"), "FAILED", 126),
        ({"one_off": {}}, Exit(126, start_failure="wrong format"), "REJECTED", 126),
        ({"one_off": {}}, Exit(126), "FAILED", 126),
    ],
)
@virtual
async def test_an_exit_is_reported_with_its_kind(fields, exit, state, code):
    node = Node(ImageConfig(entrypoint=("init",)))
    life = Life(node, task_with(**fields))
    await settle()
    node.exits[ID].set_result(exit)
    await settle()
    status = life.controller.status
    assert (life.states[-1], status.container.exit_code, status.lost) == (state, code, exit.by_reboot)
    assert status.container.image_entrypoint == ["init"] * len(fields)


@pytest.mark.parametrize(
    ("fields", "error", "code"), [({}, "sql is missing", 0), ({"one_off": {}}, "the program is missing", 127)]
)
@virtual
async def test_the_command_of_a_one_off_task_is_not_named_in_its_error(fields, error, code):
    life = Life(
        Node(failures={"create": [BadProgram("sql is missing", "is missing", is_missing=True)]}), task_with(**fields)
    )
    assert await life.until("REJECTED") == (0, "REJECTED", error)
    assert (life.controller.status.container.exit_code, life.controller.failure_reason) == (
        code,
        Reason.PROGRAM_NOT_FOUND,
    )


@pytest.mark.parametrize(
    ("errors", "is_standalone", "result"),
    [
        ([WrongStorage("other disk")] * 20, False, (100, "RUNNING")),
        ([WrongStorage("other disk")], True, (0, "REJECTED")),
        ([ContainerError("busy")], True, (0, "REJECTED")),
        ([RateLimited("slow down", wait) for wait in (0, 7, 3600)], False, (28, "RUNNING")),
    ],
)
@virtual
async def test_the_error_decides_when_a_step_is_retried(errors, is_standalone, result):
    life = Life(Node(failures={"create": list(errors)}, is_standalone=is_standalone), task())
    await asyncio.sleep(101)
    assert life.seen[-1][:2] == result
    assert [error for *_, error in life.seen if error] == [str(errors[0])]


@pytest.mark.parametrize(
    ("is_job", "code", "state"),
    [(True, 0, "COMPLETE"), (True, 1, "SHUTDOWN"), (True, None, "SHUTDOWN"), (False, 0, "SHUTDOWN")],
)
@virtual
async def test_a_job_that_succeeded_just_before_its_stop_is_complete(is_job, code, state):
    node = Node()
    life = adopted(
        node,
        task_with({"pre_stop": [{"command": ["flush"]}]}, desired_state=SHUTDOWN, job_iteration={} if is_job else None),
    )
    if code is not None:
        node.end(ID, code)
    await settle()
    assert (life.states, "hook flush" in node.notes) == ([state], code is None)


@pytest.mark.parametrize(("code", "has_run_out"), [(137, True), (137, False), (0, True)])
@virtual
async def test_a_leased_task_starts_with_its_lease_and_is_never_restarted_in_place(code, has_run_out):
    leases = Mock(acquire=lambda task_id, seconds: asyncio.sleep(seconds), has_run_out=lambda task_id: has_run_out)
    node = node_with(leases=leases, managers_take_over=AsyncMock(return_value=False))
    life = Life(node, task_with({"mounts": [VOLUME | {"volume_lease": {"seconds": 7}}]}))
    await settle()
    assert (life.controller.status.message, "launch" in node.notes) == ("waiting for its lease", False)
    await settle()
    node.end(ID, code)
    await settle()
    status, is_lost = life.controller.status, bool(code and has_run_out)
    assert (status.state, status.lost, status.error == LEASE_KILL_ERROR) == (
        FAILED if code else COMPLETE,
        is_lost,
        is_lost,
    )
    cause = status.CAUSE_LEASE_EXPIRED if is_lost else status.CAUSE_OWN_EXIT
    assert status.causes == ([cause] if code else [])
    assert leases.mock_calls == [call.release(ID)]


@pytest.mark.parametrize("is_evicted", [False, True])
@virtual
async def test_an_eviction_replaces_the_cause_of_an_exit(is_evicted):
    node = node_with()
    life = Life(node, task_with({}))
    await life.until("RUNNING")
    life.controller._program.eviction = "the disk is full" if is_evicted else ""
    node.exits[ID].set_result(Exit(137, oom_killed=True))
    await life.until("FAILED")
    status = life.controller.status
    assert status.causes == ([] if is_evicted else [status.CAUSE_OOM_AT_LIMIT])


@pytest.mark.parametrize(("lease", "service_id", "is_adopted"), [(0, "s1", False), (7, "", False), (7, "s1", True)])
@virtual
async def test_only_a_new_service_task_with_a_leased_volume_waits_for_a_lease(lease, service_id, is_adopted):
    leases = Mock()
    node, assigned = (
        node_with(leases=leases),
        task_with({"mounts": [VOLUME | {"volume_lease": {"seconds": lease}}]}, service_id=service_id),
    )
    life = adopted(node, assigned, state=STARTING) if is_adopted else Life(node, assigned)
    await settle()
    assert (life.states[-1], leases.mock_calls) == ("RUNNING", [call.hold(ID, 7)] * is_adopted)


@pytest.mark.parametrize("is_standalone", [False, True])
@virtual
async def test_the_journal_precedes_each_change_of_the_container_and_the_archive_its_removal(is_standalone):
    def noting(note):
        return AsyncMock(side_effect=lambda *_, **kept: node.notes.append(" ".join([note, *filter(kept.get, kept)])))

    node = node_with(archive_log=noting("archive"), is_standalone=is_standalone)
    node.close, node.remove, node.obeys = noting("drain"), noting("remove"), {}
    life = Life(node, task_with(service_id="" if is_standalone else "s1"), recorded=noting("journal"))
    await settle()
    life.want(SHUTDOWN)
    await life.controller.cleared.wait()
    assert (bool(node.held), "grace period" in life.controller.status.error) == (is_standalone, not is_standalone)
    await life.gone()
    drain, files = ("", " keep_files") if is_standalone else ("drain ", "")
    assert (
        " ".join(node.notes) == f"journal find attach create journal launch journal {drain}SIGTERM SIGKILL "
        f"detach journal remove keep_log{files} archive remove"
    )


@pytest.mark.parametrize(("delay", "wait"), [(0, 0), (0.5, 0.5), (3600, 2)], ids=["quick", "slow", "frozen"])
@virtual
async def test_a_stop_waits_for_the_journal_but_not_for_a_frozen_disk(delay, wait):
    node = Node()
    node.take(ID)
    former = {"status": TaskStatus(state=RUNNING), "found": found(Phase.RUNNING)}
    life = Life(node, task(), recorded=lambda: asyncio.sleep(delay), **former)
    await settle()
    asked_at = asyncio.get_running_loop().time()
    life.want(SHUTDOWN)
    when, _, error = await life.until("SHUTDOWN")
    assert (when - asked_at, error) == (pytest.approx(wait + node.obeys[signal.SIGTERM], abs=0.01), "")


@virtual
async def test_a_task_that_is_to_be_removed_keeps_no_log_but_stays_known_until_it_is_deleted():
    node = Node()
    life = adopted(node, task_with(desired_state=REMOVE))
    await settle()
    assert (node.notes, life.controller.cleared.is_set(), life.running.done()) == (
        ["SIGTERM", "detach", "remove"],
        True,
        False,
    )


@virtual
async def test_the_clients_of_an_adopted_task_learn_that_it_is_stuck():
    life = adopted(Node(obeys={}, delays={"kill": 1000}), task_with(one_off={"attached": True}))
    assert life.controller.clients.arrived.is_set()
    when, _, error = await life.until("FAILED")
    assert (when, error) == (80, f"stopped: it had no client for 60 s; {STUCK}")
    assert life.controller.status.stuck
    assert life.controller.clients.stuck.is_set()


@pytest.mark.parametrize("was_unready", [False, True])
@virtual
async def test_with_the_action_unready_a_task_keeps_running_and_reports_each_change(was_unready):
    codes = iter([int(was_unready), 0, 1, 1, 0])
    node = Node(health=lambda: Completed(next(codes), ""))
    prepared = PreparedTask(healthcheck=CHECKED | {"action": "ACTION_UNREADY"})
    life = adopted(node, task(), prepared, unready=was_unready, message="not ready" if was_unready else "started")
    await asyncio.sleep(0.5)
    for is_unready, streak in ((was_unready, 0), (was_unready, int(was_unready)), (False, 0), (True, 1), (True, 2)):
        status, health = life.controller.status, life.controller.health
        assert (status.unready, status.message != "started", health.state == ContainerHealth.STATE_UNHEALTHY) == (
            is_unready,
        ) * 3
        assert health.failing_streak == streak
        await asyncio.sleep(1)
    assert (life.controller.status.container.healthy, set(life.states)) == (True, {"RUNNING"})


@virtual
async def test_a_restart_in_place_replaces_the_container_and_forgets_an_eviction():
    async def take_over(task_id, status, seconds):
        return await asyncio.sleep(seconds, result=status.container.local_restarts > 0)

    node = node_with(managers_take_over=take_over)
    life = Life(node, task())
    await settle()
    node.notes.clear()
    node.launch = AsyncMock(return_value=SimpleNamespace(pid=9))
    await life.controller.evict("disk full")
    await asyncio.sleep(1)
    assert (life.controller.runs, life.controller.status.error) == (False, "disk full")
    await settle()
    assert (life.controller.runs, life.controller.status.container.pid) == (True, 9)
    assert node.notes == ["SIGKILL", "detach", "remove but log", "find", "attach", "create"]
    life.seen.clear()
    node.end(ID, 3)
    await settle()
    assert (life.seen, node.attached) == ([(11, "FAILED", Exit(3).describe())], set())


@virtual
async def test_a_prepared_task_keeps_waiting_when_it_is_assigned_again():
    life = Life(Node(), task_with(desired_state=READY))
    life.want(READY)
    await settle()
    assert life.states[-1] == "READY"


@virtual
async def test_a_task_that_has_ended_no_longer_waits_for_clients():
    node = Node()
    life = adopted(node, task_with(one_off={"attached": True}))
    node.end(ID, 0)
    await asyncio.sleep(100)
    assert (life.states, life.controller.ends) == (["COMPLETE"], False)
    assert not life.controller.status.container.HasField("running_at")


@pytest.mark.parametrize(
    ("state", "container", "states"),
    [
        (READY, None, ["STARTING", "RUNNING"]),
        (STARTING, None, ["FAILED"]),
        (STARTING, found(Phase.ENDED, 0), ["RUNNING", "COMPLETE"]),
        (STARTING, found(Phase.CREATED), ["STARTING", "RUNNING"]),
    ],
)
@virtual
async def test_a_restarted_worker_creates_a_container_only_if_the_program_cannot_have_run(state, container, states):
    node = Node()
    if container:
        node.take(ID)
    if container and container.exit:
        node.end(ID, 0)
    life = Life(node, task(), status=TaskStatus(state=state, message="prepared"), found=container)
    await settle()
    assert (life.states, "create" in node.notes) == (states, state == READY)


@pytest.mark.parametrize(("action", "message"), [(None, "running"), ("ACTION_UNREADY", "running, but not ready")])
@virtual
async def test_a_failed_check_is_the_tasks_error_while_it_still_runs(action, message):
    node = Node(health=lambda: Completed(1, "sick"), obeys={})
    life = adopted(node, task(), PreparedTask(healthcheck=CHECKED | {"action": action}))
    await settle()
    status = life.controller.status
    assert (status.message, status.error.endswith("sick"), status.container.unhealthy) == (message, True, True)
    await life.gone()
    assert asyncio.all_tasks() == {asyncio.current_task()}


@virtual
async def test_a_program_that_survives_sigkill_is_not_restarted_in_place():
    node = node_with(managers_take_over=AsyncMock(return_value=False))
    node.health, node.obeys, node.delays = lambda: Completed(1, ""), {}, {"kill": 100}
    life = adopted(node, task(), PreparedTask(healthcheck=CHECKED))
    await asyncio.sleep(30)
    assert (life.states[-1], node.created) == ("FAILED", [])


@virtual
async def test_a_program_that_exits_before_its_first_check_is_never_reported_as_running():
    node = Node()
    life = Life(node, task_with({"healthcheck": CHECKED}))
    await asyncio.sleep(0.5)
    node.end(ID, 0)
    await settle()
    assert life.states[-2:] == ["STARTING", "COMPLETE"]


@virtual
async def test_a_new_port_does_not_change_a_status_that_was_reported_before():
    life = adopted(Node(listening={80}), task())
    before = life.controller.status
    await settle()
    assert (before.container.listening_ports, life.controller.status.container.listening_ports) == ([], [80])


@virtual
async def test_a_written_path_that_an_earlier_worker_reported_is_not_repeated():
    node = Node()
    node.has_written = lambda *_: True
    shipped = {"mounts": [{"target": "/files", "image_writable": True}]}
    life = adopted(node, task_with(shipped), container={"written_paths": ["/files"]})
    await settle()
    assert life.seen == []


@pytest.mark.parametrize(("is_standalone", "result"), [(False, (1600.1, "FAILED")), (True, (1100, "RUNNING"))])
@virtual
async def test_only_a_services_moved_writer_is_spared_for_ten_minutes_from_its_start(is_standalone, result):
    await asyncio.sleep(1000)
    check = CHECKED | {"interval": {"seconds": 100}}
    node = Node(health=lambda: Completed(1, ""), is_standalone=is_standalone)
    life = Life(node, task_with({"mounts": [VOLUME], "healthcheck": check}, moves=True))
    assert (await life.until(result[1]))[:2] == result


@pytest.mark.parametrize(
    ("stored", "action", "result"),
    [
        (RUNNING, "ACTION_RESTART", (FAILED, False)),
        (RUNNING, "ACTION_UNREADY", (RUNNING, True)),
        (STARTING, "ACTION_RESTART", (STARTING, False)),
    ],
)
@virtual
async def test_an_adopted_writer_is_spared_only_if_the_managers_never_saw_it_running(stored, action, result):
    node, prepared = Node(health=lambda: Completed(1, "")), PreparedTask(healthcheck=CHECKED | {"action": action})
    life = adopted(node, task_with({"mounts": [VOLUME]}), prepared, state=STARTING)
    life.controller.assign(task_with({"mounts": [VOLUME]}, status={"state": stored}))
    await asyncio.sleep(300)
    assert (life.controller.status.state, life.controller.status.unready) == result


@virtual
async def test_a_writer_that_is_launched_again_after_a_power_loss_is_spared():
    stored = task_with({"mounts": [VOLUME], "healthcheck": CHECKED}, status={"state": RUNNING})
    life = Life(Node(health=lambda: Completed(1, "")), stored, status=TaskStatus(state=READY))
    await asyncio.sleep(300)
    assert (life.controller.status.state, life.controller.runs) == (STARTING, True)


@virtual
async def test_a_prepared_task_is_no_writer_yet():
    life = Life(Node(), task_with(desired_state=READY))
    await settle()
    assert not life.controller.may_write


@virtual
async def test_an_adopted_task_that_was_restarted_in_place_may_exit_before_its_check_passes():
    node, prepared = Node(), PreparedTask(healthcheck=CHECKED | {"retries": 99})
    node.health = lambda: Completed(1, "")
    life = adopted(node, task(), prepared, unready=True, container={"local_restarts": 1})
    await asyncio.sleep(5)
    assert life.controller.status.unready
    node.end(ID, 3)
    await life.until("FAILED")
    assert life.controller.status.container.exit_code == 3


@virtual
async def test_a_program_that_could_not_be_launched_has_no_start_time():
    node = Node()
    node.launch = AsyncMock(side_effect=BadProgram("app: not found", "not found"))
    life = Life(node, task())
    await asyncio.sleep(60)
    assert life.controller.status.state > RUNNING
    assert not life.controller.status.container.HasField("started_at")
