"""A task's lifecycle on virtual time: its states, and the operations on its container."""

import asyncio
import signal
from contextlib import suppress
from typing import Any

import pytest

from flota.base import conditions
from flota.overlay import BadAddress, UnknownNetwork
from flota.rpc.errors import Unavailable
from flota.specs.ids import container_id
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import ContainerHealth, HealthConfig, Mount, PortConfig, RestartPolicy, TaskState, TaskStatus
from flota.worker.images.config import ImageConfig
from flota.worker.images.errors import ImageNotFound
from flota.worker.runtime.container import BadContainer, ContainerError, NotStarted, Phase
from flota.worker.runtime.execution.processes import Completed
from flota.worker.tasks import state_machine
from flota.worker.tasks.deferred_cleanup import LONGEST
from flota.worker.tasks.teardown import CLEAN_UP_TIMEOUT, KILL_TIMEOUT, STUCK
from tests.unit.worker.node import READY, REMOVE, SHUTDOWN, Life, Node, found, task, virtual
from tests.unit.worker.tasks.checked_tasks import health, task_with

ALL = ["ACCEPTED", "PREPARING", "READY", "STARTING", "RUNNING"]
PREPARED = ["find", "attach", "create"]


@virtual
async def test_a_task_passes_through_all_states_and_completes() -> None:
    node = Node()
    one = Life(node, task())
    await one.until("RUNNING")
    assert node.notes == [*PREPARED, "launch"]
    assert one.controller.runs
    node.end(one.controller.id, 0)
    await one.until("COMPLETE")
    assert one.states == [*ALL, "COMPLETE"]
    assert one.controller.status.container.container_id == container_id(one.controller.id)
    await one.gone()
    assert node.notes == [*PREPARED, "launch", "detach", "remove but log", "remove"]
    assert (node.held, node.attached) == ({}, set())


@virtual
async def test_a_task_is_detached_from_its_networks_before_its_end_is_reported() -> None:
    node = Node(delays={"detach": 2.0})
    one = Life(node, task())
    await one.until("RUNNING")
    node.end(one.controller.id, 1)
    assert await one.until("FAILED") == (2.0, "FAILED", "task: non-zero exit (1)")


@pytest.mark.parametrize(("others_end_after", "files_go_after"), [(0.5, 0.5), (60.0, LONGEST)])
def test_file_cleanup_waits_briefly_for_other_tasks_that_are_stopping(
    others_end_after: float, files_go_after: float
) -> None:
    @virtual
    async def story() -> None:
        node = Node()
        one = Life(node, task())
        await one.until("RUNNING")
        with one.controller._parts.endings.one():
            node.end(one.controller.id, 0)
            await one.until("COMPLETE")
            began = asyncio.get_running_loop().time()
            with suppress(TimeoutError):
                async with asyncio.timeout(others_end_after):
                    await one.controller.cleared.wait()
        await one.controller.cleared.wait()
        assert asyncio.get_running_loop().time() - began == pytest.approx(files_go_after)
        assert node.notes[-2:] == ["detach", "remove but log"]

    story()


@virtual
async def test_host_ports_are_reported_only_while_the_task_has_them() -> None:
    port = PortConfig(target_port=80, published_port=30001, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    node = Node(ports=(port,))
    one = Life(node, task())
    await one.until("RUNNING")
    assert list(one.controller.status.ports.ports) == [port]
    node.end(one.controller.id, 0)
    await one.until("COMPLETE")
    assert not one.controller.status.ports.ports


@virtual
async def test_a_task_with_the_desired_state_ready_is_not_started() -> None:
    waiting = task()
    waiting.desired_state = READY
    node = Node()
    one = Life(node, waiting)
    await asyncio.sleep(100)
    assert one.states == ["ACCEPTED", "PREPARING", "READY"]
    one.want(TaskState.TASK_STATE_COMPLETE)
    await one.until("RUNNING")


@virtual
async def test_a_job_with_the_desired_state_complete_runs_to_completion() -> None:
    job = task()
    job.desired_state = TaskState.TASK_STATE_COMPLETE
    node = Node()
    one = Life(node, job)
    await one.until("RUNNING")
    node.end(job.id, 0)
    await one.until("COMPLETE")


@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("find", ImageNotFound("no such image")),
        ("attach", BadAddress("addresses", "x", "an address")),
        ("create", BadContainer("bad")),
    ],
)
@virtual
async def test_a_permanent_error_rejects_the_task_without_a_retry(call: str, error: Exception) -> None:
    node = Node(failures={call: [error]})
    one = Life(node, task())
    assert await one.until("REJECTED") == (0.0, "REJECTED", str(error))
    await one.gone()
    assert node.attached == set()


@virtual
async def test_a_temporary_error_is_retried_every_second() -> None:
    node = Node(
        failures={
            "find": [Unavailable("busy")],
            "attach": [UnknownNetwork("n")],
            "create": [ContainerError("no space"), ContainerError("no space")],
        }
    )
    one = Life(node, task())
    assert (await one.until("RUNNING"))[0] == 4.0
    assert [error for _, state, error in one.seen if state == "PREPARING"] == [
        "", "busy", "network n is not known on this node", "no space",
    ]  # fmt: skip


@virtual
async def test_a_temporary_error_that_persists_rejects_the_task() -> None:
    node = Node(failures={"create": [ContainerError("no space")] * 20})
    one = Life(node, task())
    assert await one.until("REJECTED") == (9.0, "REJECTED", "no space")


@virtual
async def test_a_failed_launch_fails_the_task() -> None:
    node = Node(failures={"launch": [ContainerError("it ended")]})
    one = Life(node, task())
    assert await one.until("FAILED") == (0.0, "FAILED", "it ended")


@virtual
async def test_an_unexpected_exception_rejects_the_task_with_its_message() -> None:
    node = Node(failures={"create": [KeyError("x")]})
    one = Life(node, task())
    assert await one.until("REJECTED") == (0.0, "REJECTED", "a defect of flota: KeyError: 'x'")


@pytest.mark.parametrize("call", ["find", "attach", "create", "launch"])
@pytest.mark.parametrize("wanted", [SHUTDOWN, REMOVE])
@virtual
async def test_a_shutdown_interrupts_any_startup_step(call: str, wanted: TaskState.ValueType) -> None:
    node = Node(delays={call: 5.0})
    one = Life(node, task())
    await asyncio.sleep(1)
    one.want(wanted)
    when, state, error = await one.until("SHUTDOWN")
    assert (state, error) == ("SHUTDOWN", "")
    # The task is signalled and awaited only if its program may already be running.
    assert when == (1.1 if call == "launch" else 1.0)
    await one.gone()
    assert node.attached == set()
    assert node.exits == {}


@virtual
async def test_a_task_assigned_with_the_desired_state_shutdown_is_never_created() -> None:
    node = Node()
    unwanted = task()
    unwanted.desired_state = SHUTDOWN
    one = Life(node, unwanted)
    await one.until("SHUTDOWN")
    await one.gone()
    assert one.states == ["SHUTDOWN"]
    assert node.notes == []


@virtual
async def test_stop_signal_then_grace_then_sigkill() -> None:
    node = Node(obeys={})
    one = Life(node, task())
    await one.until("RUNNING")
    one.want(SHUTDOWN)
    assert await one.until("SHUTDOWN") == (
        10.0,
        "SHUTDOWN",
        "killed: it had not ended after its stop grace period of 10 s",
    )
    assert node.notes[4:] == ["SIGTERM", "SIGKILL", "detach"]
    assert one.controller.status.container.exit_code == 137


def mounting(kind, read_only=False):
    result = task()
    result.spec.container.mounts.add(type=kind, source="/share", target="/share", read_only=read_only)
    return result


def stuck_conditions(one: Life) -> list[str]:
    return [found.cause for found in conditions.listed() if found.subject == one.controller.id]


@virtual
async def test_a_task_that_survives_sigkill_fails_and_is_removed_once_it_has_ended() -> None:
    node = Node(obeys={}, delays={"kill": 500.0})
    one = Life(node, mounting(Mount.TYPE_BIND, read_only=True))
    await one.until("RUNNING")
    one.want(SHUTDOWN)
    at, _, error = await one.until("FAILED")
    assert (at, error.endswith(STUCK), one.controller.status.stuck) == (10.0 + KILL_TIMEOUT, True, True)
    await asyncio.sleep(400)
    assert (node.notes[-1], stuck_conditions(one)) == ("detach", [STUCK])
    await one.gone()
    assert (node.notes[-1], stuck_conditions(one)) == ("remove", [])


@pytest.mark.parametrize("step", ["detach", "remove"])
def test_a_hanging_cleanup_step_is_reported_until_it_ends(step) -> None:
    @virtual
    async def story() -> None:
        one = Life(Node(delays={step: 500.0}), task())
        await one.until("RUNNING")
        one.want(REMOVE)
        await asyncio.sleep(CLEAN_UP_TIMEOUT - 5)
        assert stuck_conditions(one) == []
        await asyncio.sleep(20)
        assert "has not ended after 120 s" in stuck_conditions(one)[0]
        await asyncio.sleep(500)
        assert stuck_conditions(one) == []

    story()


@pytest.mark.parametrize("kind", [Mount.TYPE_VOLUME, Mount.TYPE_BIND])
def test_a_task_that_survives_sigkill_is_awaited_while_it_may_write(kind) -> None:
    @virtual
    async def story() -> None:
        one = Life(Node(obeys={}, delays={"kill": 500.0}), mounting(kind))
        await one.until("RUNNING")
        one.want(SHUTDOWN)
        await asyncio.sleep(509)
        assert one.states[-1] == "RUNNING"
        assert (await one.until("SHUTDOWN"))[0] == 510.0

    story()


@virtual
async def test_the_spec_sets_the_stop_signal_and_grace_period() -> None:
    node = Node(image=ImageConfig(stop_signal="SIGQUIT"), obeys={})
    patient = task(stop_signal="SIGUSR1")
    patient.spec.container.stop_grace_period.FromSeconds(3)
    one = Life(node, patient)
    await one.until("RUNNING")
    one.want(SHUTDOWN)
    assert (await one.until("SHUTDOWN"))[0] == 3.0
    assert node.notes[4:6] == ["SIGUSR1", "SIGKILL"]


@virtual
async def test_a_grace_period_of_zero_sends_sigkill_immediately() -> None:
    node = Node(image=ImageConfig(stop_signal="SIGQUIT"))
    hasty = task()
    hasty.spec.container.stop_grace_period.FromSeconds(0)
    one = Life(node, hasty)
    await one.until("RUNNING")
    one.want(SHUTDOWN)
    assert (await one.until("SHUTDOWN"))[0] == 0.0
    assert node.notes[4] == "SIGKILL"


@virtual
async def test_the_images_stop_signal_is_the_default() -> None:
    node = Node(image=ImageConfig(stop_signal="SIGQUIT"), obeys={signal.SIGQUIT: 0.5})
    one = Life(node, task())
    await one.until("RUNNING")
    one.want(SHUTDOWN)
    assert (await one.until("SHUTDOWN"))[0] == 0.5


@virtual
async def test_kill_cuts_the_grace_period_short() -> None:
    node = Node(obeys={})
    one = Life(node, task())
    await one.until("RUNNING")
    one.want(SHUTDOWN)
    await asyncio.sleep(2)
    await one.controller.kill()
    assert (await one.until("SHUTDOWN"))[0] == 2.0


@virtual
async def test_an_orphaned_task_is_stopped() -> None:
    node = Node()
    one = Life(node, task())
    await one.until("RUNNING")
    orphan = task()
    orphan.status.state = TaskState.TASK_STATE_ORPHANED
    one.controller.assign(orphan)
    await one.until("SHUTDOWN")


@virtual
async def test_a_failed_task_does_not_change_to_shutdown() -> None:
    node = Node()
    one = Life(node, task())
    await one.until("RUNNING")
    node.end(one.controller.id, 2)
    await one.until("FAILED")
    one.want(SHUTDOWN)
    await one.gone()
    assert one.states == [*ALL, "FAILED"]


@virtual
async def test_cleanup_is_retried_until_it_succeeds() -> None:
    node = Node(failures={"detach": [ContainerError("busy")] * 3, "remove": [ContainerError("busy")] * 2})
    one = Life(node, task())
    await one.until("RUNNING")
    node.end(one.controller.id, 0)
    assert (await one.until("COMPLETE"))[0] == 3.0
    await asyncio.sleep(5)
    assert node.notes[-1] == "remove but log"
    await one.gone()


@virtual
async def test_stopping_the_worker_leaves_the_container_running() -> None:
    node = Node()
    one = Life(node, task())
    await one.until("RUNNING")
    one.running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await one.running
    assert node.notes == [*PREPARED, "launch"]


@virtual
async def test_a_controller_can_be_cancelled_just_after_a_shutdown_request() -> None:
    node = Node()
    one = Life(node, task())
    await one.until("RUNNING")
    one.want(SHUTDOWN)
    one.running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await one.running
    assert node.notes == [*PREPARED, "launch"]


# Health.


def replacement_with(check: HealthConfig) -> Task:
    replacement = task_with(check)
    replacement.replaces_running = True
    return replacement


@virtual
async def test_a_task_with_a_health_check_becomes_running_when_it_is_healthy() -> None:
    node = Node(image=ImageConfig(healthcheck=health(interval=3)))
    one = Life(node, task())
    assert (await one.until("RUNNING"))[0] == 3
    assert node.notes[4:] == ["execute check"]
    assert one.controller.status.container.healthy
    unchecked = Life(Node(), task())
    await unchecked.until("RUNNING")
    assert not unchecked.controller.status.container.healthy


@pytest.mark.parametrize(
    ("check", "standalone", "starts_by"),
    [
        (health(retries=1), False, (10, 11.5)),
        (health(retries=1, start_period=60), False, (10, 11.5)),
        (health(retries=1, start_period=60, start_interval=8), False, (16, 16)),
        (health(retries=1, start_interval=1), False, (30, 30)),
        (health(retries=1), True, (30, 30)),
    ],
)
@virtual
async def test_a_replacement_is_checked_often_until_the_first_success(
    check: HealthConfig, standalone: bool, starts_by: tuple[float, float]
) -> None:
    now = asyncio.get_running_loop().time
    node = Node(health=lambda: Completed(int(now() < 10), ""), is_standalone=standalone)
    one = Life(node, replacement_with(check))
    assert starts_by[0] <= (await one.until("RUNNING"))[0] <= starts_by[1]
    checks = node.notes.count("execute check")
    await asyncio.sleep(61)
    assert node.notes.count("execute check") == checks + 2


@virtual
async def test_early_checks_do_not_make_a_task_fail_sooner() -> None:
    one = Life(Node(health=lambda: Completed(1, "")), replacement_with(health()))
    assert (await one.until("FAILED"))[0] == 90.1


@virtual
async def test_a_replacement_on_a_new_volume_has_dockers_schedule() -> None:
    life = Life(Node(image=ImageConfig(volumes=("/data",))), replacement_with(health()))
    assert (await life.until("RUNNING"))[0] == 30


@virtual
async def test_failures_in_the_start_period_do_not_count() -> None:
    results = iter([*[Completed(1, "")] * 8, *[Completed(0, "")] * 1000])
    node = Node(health=lambda: next(results))
    one = Life(node, task_with(health(interval=30, start_period=20, start_interval=2, retries=2)))
    await asyncio.sleep(5)
    assert one.controller.status.container.health_start_period.seconds == 20
    assert (await one.until("RUNNING"))[0] == 18.0


@virtual
async def test_failures_after_the_start_period_fail_the_task() -> None:
    node = Node(health=lambda: Completed(1, "sick"))
    one = Life(node, task_with(health(interval=10, start_period=4, start_interval=1, retries=3)))
    # The failures at 1, 2 and 3 s are ignored. The check that starts at 4 s is the first to count.
    when, _, error = await one.until("FAILED")
    assert (when, error) == (24.1, "unhealthy: the health check failed 3 times in a row, at last: exit code 1: sick")
    assert node.notes[-2:] == ["SIGTERM", "detach"]


@virtual
async def test_a_standalone_container_that_never_was_healthy_keeps_running_as_unready() -> None:
    results = iter([*[Completed(1, "sick")] * 3, *[Completed(0, "")] * 1000])
    node = Node(health=lambda: next(results), is_standalone=True)
    check = health(interval=10, retries=3)
    check.action = HealthConfig.ACTION_UNREADY
    one = Life(node, task_with(check))
    when, _, error = await one.until("RUNNING")
    assert (when, error) == (30.0, "unhealthy: the health check failed 3 times in a row, at last: exit code 1: sick")
    assert one.controller.status.unready
    await asyncio.sleep(20)
    assert not one.controller.status.unready
    assert one.states[-1] == "RUNNING"


@virtual
async def test_a_task_is_reported_unhealthy_before_it_is_stopped() -> None:
    results = iter([0, *[1] * 100])
    node = Node(health=lambda: Completed(next(results), ""), obeys={signal.SIGTERM: 3.0})
    one = Life(node, task_with(health(interval=1, start_interval=1, retries=1)))
    await one.until("FAILED")
    assert [(when, state) for when, state, error in one.seen if error] == [(2.0, "RUNNING"), (5.0, "FAILED")]


@pytest.mark.parametrize("kind", [Mount.TYPE_VOLUME, Mount.TYPE_BIND])
@virtual
async def test_a_health_check_kills_a_volume_writer_only_after_the_task_was_healthy(kind) -> None:
    attempts = iter(range(10**6))
    node, writer = Node(health=lambda: Completed(1, f"attempt {next(attempts)}")), mounting(kind)
    writer.spec.container.healthcheck.CopyFrom(health(interval=2))
    one = Life(node, writer)
    await asyncio.sleep(1000)
    assert [(state, "it keeps running" in error) for _, state, error in one.seen if error] == [("STARTING", True)]
    node.health = lambda: Completed(0, "")
    assert (await one.until("RUNNING"))[2] == ""
    node.health = lambda: Completed(1, "")
    assert (await one.until("FAILED"))[0] < 1010


@pytest.mark.parametrize(("read_only", "moves", "fails_at"), [(True, False, 6), (False, True, 600)])
@virtual
async def test_a_reader_or_a_moved_writer_that_is_never_healthy_fails(read_only, moves, fails_at) -> None:
    made = mounting(Mount.TYPE_VOLUME, read_only)
    made.spec.container.healthcheck.CopyFrom(health(interval=2))
    made.moves = moves
    one = Life(Node(health=lambda: Completed(1, "")), made)
    assert (await one.until("FAILED"))[0] == pytest.approx(fails_at, abs=3)


@pytest.mark.parametrize("error", [NotStarted("no profile"), OSError("too many open files")])
@virtual
async def test_a_check_that_the_node_cannot_start_does_not_count(error) -> None:
    node = Node()
    one = Life(node, task_with(health(interval=1, retries=1)))
    await one.until("RUNNING")
    node.failures["execute"] = [error] * 100
    await asyncio.sleep(50)
    assert (one.states[-1], one.controller.health.log[-1].output) == ("RUNNING", f"not counted: {error}")
    node.health = lambda: Completed(1, "")
    assert (await one.until("FAILED"))[0] > 100


@virtual
async def test_only_consecutive_failures_count() -> None:
    results = iter([0, 1, 1, 0, 1, 1, 1])
    node = Node(health=lambda: Completed(next(results), ""))
    one = Life(node, task_with(health(interval=1, start_interval=1)))
    assert (await one.until("FAILED"))[0] == 7.1


@virtual
async def test_a_check_that_times_out_counts_as_failed() -> None:
    node = Node(delays={"execute": 60})
    one = Life(node, task_with(health(interval=5, timeout=2, retries=1)))
    when, _, error = await one.until("FAILED")
    assert (when, error) == (7.1, "unhealthy: the health check failed, at last: not done within 2 s")


@virtual
async def test_the_results_of_the_last_five_checks_are_kept() -> None:
    results = iter([Completed(1, "é" * 4000), *[Completed(code, f"{code}") for code in (0, 0, 0, 1, 1, 0, 1, 1, 1)]])
    node = Node(health=lambda: next(results))
    one = Life(node, task_with(health(interval=1, start_interval=1)))
    assert one.controller.health is None
    await asyncio.sleep(1.5)
    found = one.controller.health
    assert found is not None
    assert (found.state, found.failing_streak, len(found.log)) == (ContainerHealth.STATE_STARTING, 1, 1)
    assert (found.log[0].exit_code, found.log[0].output) == (1, "é" * 2048)
    await one.until("RUNNING")
    assert (found.state, found.failing_streak) == (ContainerHealth.STATE_HEALTHY, 0)
    await asyncio.sleep(4.5)
    assert (found.state, found.failing_streak) == (ContainerHealth.STATE_HEALTHY, 2), "two of three"
    assert [probe.output for probe in found.log] == ["0", "0", "0", "1", "1"]
    await one.until("FAILED")
    assert one.controller.health == found
    assert (found.state, found.failing_streak) == (ContainerHealth.STATE_UNHEALTHY, 3)
    assert [probe.exit_code for probe in found.log] == [1, 0, 1, 1, 1]


@virtual
async def test_a_check_that_timed_out_is_logged_with_its_cause() -> None:
    node = Node(delays={"execute": 60})
    one = Life(node, task_with(health(interval=5, start_interval=1, timeout=2)))
    await asyncio.sleep(8)
    assert one.controller.health is not None
    [probe] = one.controller.health.log
    assert (probe.exit_code, probe.output) == (-1, "not done within 2 s")


@virtual
async def test_none_disables_the_images_health_check() -> None:
    node = Node(image=ImageConfig(healthcheck=health(interval=3)))
    one = Life(node, task_with(HealthConfig(test=["NONE"])))
    assert (await one.until("RUNNING"))[0] == 0.0


@virtual
async def test_an_exit_before_the_first_healthy_check_is_reported_with_its_code() -> None:
    node = Node(health=lambda: Completed(1, ""))
    one = Life(node, task_with(health(interval=3)))
    await asyncio.sleep(1)
    node.end(one.controller.id, 5)
    assert await one.until("FAILED") == (1.0, "FAILED", "task: non-zero exit (5)")


@virtual
async def test_a_task_can_be_stopped_before_it_is_healthy() -> None:
    node = Node(health=lambda: Completed(1, ""))
    one = Life(node, task_with(health(interval=3)))
    await asyncio.sleep(1)
    one.want(SHUTDOWN)
    assert (await one.until("SHUTDOWN"))[0] == 1.1


# Tasks recovered after a worker restart.


def status(state: TaskState.ValueType) -> TaskStatus:
    return TaskStatus(state=state)


@virtual
async def test_a_recovered_running_task_is_monitored_without_a_restart() -> None:
    node = Node()
    node.take(task().id)
    one = Life(node, task(), status=status(state_machine.RUNNING), found=found(Phase.RUNNING))
    await asyncio.sleep(5)
    assert one.seen == []
    node.end(one.controller.id, 3)
    assert await one.until("FAILED") == (5.0, "FAILED", "task: non-zero exit (3)")
    assert node.notes[0] == "detach"


@virtual
async def test_a_running_container_with_the_status_ready_is_not_launched_twice() -> None:
    node = Node()
    node.take(task().id)
    one = Life(node, task(), status=status(state_machine.READY), found=found(Phase.RUNNING))
    await one.until("RUNNING")
    assert "launch" not in node.notes


@virtual
async def test_a_recovered_created_container_is_launched() -> None:
    node = Node()
    node.take(task().id)
    one = Life(node, task(), status=status(state_machine.READY), found=found(Phase.CREATED))
    await one.until("RUNNING")
    assert node.notes == ["launch"]


@virtual
async def test_an_exit_while_the_worker_was_down_is_reported() -> None:
    node = Node()
    node.take(task().id)
    node.end(task().id, 0)
    one = Life(node, task(), status=status(state_machine.RUNNING), found=found(Phase.ENDED, 0))
    await one.until("COMPLETE")


@virtual
async def test_a_container_that_exited_before_its_launch_is_recreated() -> None:
    node = Node()
    node.take(task().id)
    node.end(task().id, 137)
    one = Life(node, task(), status=status(state_machine.READY), found=found(Phase.ENDED))
    assert one.controller.needs_managers
    await one.until("RUNNING")
    assert node.notes == ["remove", *PREPARED, "launch"]


@virtual
async def test_a_running_task_whose_container_is_gone_fails() -> None:
    one = Life(Node(), task(), status=status(state_machine.RUNNING))
    when, state, error = await one.until("FAILED")
    assert (when, state) == (0.0, "FAILED")
    assert error.startswith("the container is gone")


@virtual
async def test_a_recovered_completed_task_is_only_cleaned_up() -> None:
    node = Node()
    one = Life(node, task(), status=status(state_machine.COMPLETE), found=found(Phase.ENDED, 0))
    await one.gone()
    assert one.seen == []
    assert node.notes == ["detach", "remove"]


@virtual
async def test_a_completed_task_without_a_container_needs_no_cleanup() -> None:
    node = Node()
    one = Life(node, task(), status=status(state_machine.COMPLETE))
    await one.gone()
    assert (one.seen, node.notes) == ([], [])


@virtual
async def test_a_task_recovered_during_its_grace_period_is_stopped_again() -> None:
    node = Node()
    node.take(task().id)
    unwanted = task()
    unwanted.desired_state = SHUTDOWN
    prepared = PreparedTask(stop_signal="TERM")
    one = Life(node, unwanted, status=status(state_machine.RUNNING), prepared=prepared, found=found(Phase.RUNNING))
    assert (await one.until("SHUTDOWN"))[0] == 0.1


def test_transitions_move_forward_and_fail_as_rejected_only_before_starting() -> None:
    for state, step in state_machine.TRANSITIONS.items():
        assert step.leads_to > state
        assert step.failure == (state_machine.REJECTED if state < state_machine.STARTING else state_machine.FAILED)
    assert state_machine.TRANSITIONS[state_machine.READY].wanted == state_machine.RUNNING


@pytest.mark.parametrize(
    ("condition", "syncs"), [(RestartPolicy.CONDITION_NONE, 1), (RestartPolicy.CONDITION_ON_FAILURE, 0)]
)
@virtual
async def test_an_at_most_once_job_syncs_its_starting_status_before_the_launch(condition: Any, syncs: int) -> None:
    node, job = Node(), task()
    job.desired_state, job.spec.restart.condition = TaskState.TASK_STATE_COMPLETE, condition

    async def sync() -> None:
        node.notes.append(f"sync {one.states[-1]}")

    one = Life(node, job, sync_status=sync)
    await one.until("RUNNING")
    assert node.notes == [*PREPARED, *["sync STARTING"] * syncs, "launch"]
    await one.gone()
