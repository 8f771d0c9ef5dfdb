"""A controller runs pre_start, post_start and pre_stop: their order, their failures, and after a restart."""

import asyncio
from dataclasses import replace

import pytest

from flota.base import conditions
from flota.specs.task_states import RELEASE_SLOT
from flota.v1.types_pb2 import Mount, RestartPolicy, TaskState, TaskStatus
from flota.worker.runtime.container import Phase
from flota.worker.tasks.hooks import STEP_SUFFIX
from flota.worker.tasks.teardown import STUCK
from tests.unit.worker.node import SHUTDOWN, Life, Node, StuckStepNode, found, task, virtual

STEP = task().id + STEP_SUFFIX


class StepNode(Node):
    """A node on which a pre_start step exits after one second. The step's command is its exit code."""

    async def launch(self, container_id):
        if container_id == STEP:
            code = int(self.created[-1].task.spec.container.args[0])
            asyncio.get_running_loop().call_later(1, self.end, STEP, code)
        return await super().launch(container_id)

    def parts(self):
        async def no_manager(*arguments):
            return False

        return replace(super().parts(), managers_take_over=no_manager)

    def steps(self):
        return [one.task.spec.container.args[0] for one in self.created if one.id == STEP]


def hooked(*steps: str, post_start: str = "", pre_stop: str = ""):
    made = task()
    container = made.spec.container
    for code in steps:
        container.pre_start.add(command=[code], per_replica=True)
    for hooks, command in ((container.post_start, post_start), (container.pre_stop, pre_stop)):
        if command:
            hooks.add(command=[command])
    made.spec.restart.condition = RestartPolicy.CONDITION_NONE
    return made


@virtual
async def test_hooks_run_in_order_around_the_program():
    node, one = StepNode(), hooked("0", "00", post_start="hello", pre_stop="bye")
    one.spec.container.pre_start.add(command=["1"])
    life = Life(node, one)
    assert (await life.until("RUNNING"))[0] == 2
    life.want(SHUTDOWN)
    assert (await life.until("SHUTDOWN"))[2] == ""
    order = [note for note in node.notes if note.startswith(("launch", "hook", "SIG"))]
    assert (node.steps(), order) == (["0", "00"], [*["launch"] * 3, "hook hello", "hook bye", "SIGTERM"])
    await life.gone()


@pytest.mark.parametrize(
    ("one", "error", "launches"),
    [
        (hooked("3", "0"), "step 1 of pre_start failed: non-zero exit (3)", 1),
        (hooked(post_start="false"), "hook 1 of post_start failed: exit code 1", 1),
    ],
)
@virtual
async def test_a_failed_hook_fails_the_task(one, error, launches):
    node = StepNode()
    life = Life(node, one)
    assert ((await life.until("FAILED"))[2], node.notes.count("launch")) == (error, launches)
    assert "RUNNING" not in life.states
    await life.gone()
    assert node.exits == {}


@virtual
async def test_a_task_that_runs_only_steps_never_starts_its_program():
    node, one = StepNode(), hooked()
    one.spec.container.pre_start.add(command=["0"])
    one.slot, one.runs_service_steps, one.runs_only_steps = RELEASE_SLOT, True, True
    life = Life(node, one)
    await life.until("COMPLETE")
    assert (node.steps(), node.notes.count("launch")) == (["0"], 1)
    await life.gone()


@pytest.mark.parametrize("killed_after", [None, 2])
@virtual
async def test_a_hanging_pre_stop_hook_ends_with_the_grace_period_or_a_lease_kill(killed_after):
    node, one = StepNode(delays={"hook": 1000}), hooked(pre_stop="hang")
    life = Life(node, one)
    await life.until("RUNNING")
    life.want(SHUTDOWN)
    if killed_after:
        asyncio.get_running_loop().call_later(killed_after, node.end, one.id, 137)
    time, _, error = await life.until("SHUTDOWN")
    assert (time, "hook 1 of pre_stop did not end within 10 s" in error) == (killed_after or 10, not killed_after)
    await life.gone()


@virtual
async def test_a_step_stops_when_lease_expiry_kills_its_container():
    node, one = StepNode(), hooked("0")
    life = Life(node, one)
    asyncio.get_running_loop().call_later(0.5, node.end, one.id, 137)
    assert ((await life.until("FAILED"))[0], STEP in node.exits) == (0.5, False)
    await life.gone()


@virtual
async def test_hooks_run_again_for_a_restart_in_place():
    node, one = StepNode(), hooked("0", post_start="hello")
    one.spec.restart.condition = RestartPolicy.CONDITION_ANY
    life = Life(node, one)
    await life.until("RUNNING")
    node.end(one.id, 1)
    await asyncio.sleep(60)
    assert (node.steps(), node.notes.count("hook hello"), life.controller.status.unready) == (["0", "0"], 2, False)
    await life.gone()


@pytest.mark.parametrize("is_release", [False, True])
@virtual
async def test_steps_rerun_after_a_worker_restart_unless_they_may_be_a_migration(is_release):
    node, one = StepNode(), hooked("0")
    if is_release:
        one.slot, one.desired_state = RELEASE_SLOT, TaskState.TASK_STATE_COMPLETE
    node.take(one.id)
    life = Life(node, one, status=TaskStatus(state=TaskState.TASK_STATE_STARTING), found=found(Phase.CREATED))
    await life.until("FAILED" if is_release else "RUNNING")
    assert (node.steps(), life.controller.status.lost) == ([] if is_release else ["0"], is_release)
    await life.gone()


@pytest.mark.parametrize("writes", [False, True])
@virtual
async def test_a_step_that_survives_sigkill_is_reported_and_awaited_if_it_may_write(writes):
    node, one = StuckStepNode(), hooked("0")
    one.spec.container.mounts.add(type=Mount.TYPE_BIND, source="/share", target="/share", read_only=not writes)
    life = Life(node, one)
    await asyncio.sleep(1)
    life.want(SHUTDOWN)
    await asyncio.sleep(300)
    assert life.seen[-1][1:] == (("STARTING", "") if writes else ("FAILED", STUCK))
    assert life.controller.may_write == writes
    # A writer's condition is listed only after a delay in real time.
    assert writes or [each.cause for each in conditions.listed() if each.subject == one.id] == [STUCK]
    node.end(STEP, 137)
    await life.gone()
    assert node.exits == {}


@virtual
async def test_a_step_that_survives_sigkill_does_not_keep_the_worker_from_stopping():
    life = Life(StuckStepNode(), hooked("0"))
    await asyncio.sleep(1)
    life.running.cancel()
    await asyncio.sleep(11)
    assert life.running.cancelled()


@virtual
async def test_the_status_names_the_running_hook_and_an_exit_outranks_its_failure():
    node = StepNode(delays={"hook": 5})
    life = Life(node, hooked("0", post_start="hello"))
    for hook in ("pre_start", "post_start"):
        await asyncio.sleep(0.7)
        assert life.controller.status.message == f"running {hook}"
    node.end(life.controller.id, 3)
    assert (await life.until("FAILED"))[2] == "task: non-zero exit (3)"


@pytest.mark.parametrize(
    ("state", "phase", "steps"), [("READY", Phase.CREATED, ["0"]), ("STARTING", Phase.RUNNING, [])]
)
@virtual
async def test_an_adopted_migration_runs_only_the_steps_that_have_not_begun(state, phase, steps):
    node, migration = StepNode(), hooked("0")
    migration.slot, migration.desired_state = RELEASE_SLOT, TaskState.TASK_STATE_COMPLETE
    node.take(migration.id)
    life = Life(node, migration, status=TaskStatus(state=f"TASK_STATE_{state}"), found=found(phase))
    await asyncio.sleep(2)
    assert (life.states[-1], life.controller.status.container.pid, node.steps()) == ("RUNNING", 4711, steps)


@virtual
async def test_a_pre_stop_hook_that_ends_the_program_has_not_failed():
    node = StepNode(delays={"hook": 5})
    life = Life(node, hooked(pre_stop="quit"))
    await life.until("RUNNING")
    life.want(SHUTDOWN)
    await asyncio.sleep(1)
    node.end(life.controller.id, 0)
    assert await life.until("SHUTDOWN") == (1, "SHUTDOWN", "")
