"""Release commands and awaited jobs run again if a recovery has restored data from before their last success."""

import asyncio
import copy

import pytest

from flota.admin.recovery.inventory import State
from flota.admin.recovery.plan import planned_rerun, planned_start
from flota.manager.clocks.clock import timestamp
from flota.specs.access.ownership import STACK
from flota.specs.task_states import RELEASE_SLOT, is_terminal
from flota.v1.backups_pb2 import BackupSnapshot, PlanRecoveryRequest
from flota.v1.control_pb2 import CreateNetworkRequest, UpdateServiceRequest
from flota.v1.recovery_pb2 import LostVolume
from flota.v1.releases_pb2 import Gate
from flota.v1.stack_pb2 import Stack
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.recovery.swarm import in_virtual_time

COMPLETE, FAILED = TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_FAILED
RUNNING, SHUTDOWN = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_SHUTDOWN
ONE, JOB = {"replicated": {"replicas": 1}}, {"replicated_job": {"total_completions": 1}}
AWAITS = [{"service": "migrate", "condition": "CONDITION_COMPLETED"}]
OLDER, NEWER = 60, 1


def on(network, **task):
    return {"task": {"networks": [{"target": network}], **task}}


async def with_database(swarm, **fields):
    for name in ("shop", "other"):
        await swarm.control.CreateNetwork(CreateNetworkRequest(spec={"annotations": {"name": name}}), None)
    await swarm.give("w1", "data")
    await swarm.create("db", "source=data", **ONE, **on("shop"), **fields)
    await swarm.add_task("db", 1, "w1")


async def with_release_command(swarm, *mounts, network="shop", **fields):
    await swarm.create("web", *mounts, **ONE | fields, **on(network), release={"command": ["migrate"]})
    await swarm.add_task("web", RELEASE_SLOT, "w1", COMPLETE, SHUTDOWN)
    web = copy.deepcopy(swarm.service("web"))
    web.gate.stage = Gate.STAGE_OPEN
    await swarm.put(web)


async def with_job(swarm, mode=JOB, condition="CONDITION_ON_FAILURE", awaits=AWAITS):
    await swarm.create("migrate", **mode, **on("shop", restart={"condition": condition}))
    await swarm.add_task("migrate", 1, "w1", COMPLETE, COMPLETE if mode is JOB else SHUTDOWN)
    await swarm.create("web", **ONE, depends_on=awaits)


async def lose(swarm, age, drill=False):
    """Lose the swarm with a backup of `data` of this age. Return what the plan says about reruns, by service."""
    state = State.parse(b"".join(swarm.store.snapshot()()))
    await swarm.lose(["data"], drill, BackupSnapshot(id="abc", time=timestamp(swarm.clock.now() - age)))
    recovery = swarm.store.cluster.recovery
    said = {one.spec.annotations.name: planned_rerun(one, state, recovery) for one in state.services.values()}
    return {name: text for name, text in said.items() if text}


async def report(swarm, name, state):
    for stored in swarm.store.tasks.by("service", swarm.service(name).id):
        if not is_terminal(stored) and (stored.slot == RELEASE_SLOT or name != "web"):
            task = copy.deepcopy(stored)
            task.status.state, task.status.error = state, "no such table" if state == FAILED else ""
            task.status.timestamp.CopyFrom(timestamp(swarm.clock.now()))
            await swarm.put(task)
    await asyncio.sleep(5)


async def start(swarm):
    await swarm.restore(0)
    await swarm.start()
    await report(swarm, "db", RUNNING)


def slots(swarm, name):
    return [slot for slot, _ in swarm.places(name)]


@in_virtual_time
async def test_a_release_command_runs_after_the_database_and_before_its_service(swarm):
    await with_database(swarm)
    await with_release_command(swarm)
    said = await lose(swarm, OLDER)
    assert said == {"web": "; its release command runs again, because volume data is older than its last success"}
    async with swarm.leading():
        await swarm.start()
        assert swarm.service("web").waits_for == "the recovery of volume data"
        await swarm.restore(0)
        await swarm.start()
        assert (slots(swarm, "db"), slots(swarm, "web")) == ([1], [])
        await report(swarm, "db", RUNNING)
        assert slots(swarm, "web") == [RELEASE_SLOT]
        await report(swarm, "web", COMPLETE)
        await swarm.start()
        assert (slots(swarm, "web"), swarm.service("web").HasField("rerun")) == ([1], False)


@pytest.mark.parametrize(
    ("age", "network", "drill"), [(NEWER, "shop", False), (OLDER, "other", False), (OLDER, "shop", True)]
)
def test_newer_data_another_network_and_a_drill_repeat_no_release_command(age, network, drill):
    async def test(swarm):
        await with_database(swarm)
        await with_release_command(swarm, network=network)
        assert ["in a real recovery" in text for text in (await lose(swarm, age, drill)).values()] == [True] * drill
        async with swarm.leading():
            await start(swarm)
            assert slots(swarm, "web") == [1]

    in_virtual_time(test)()


@pytest.mark.parametrize(
    ("network", "said"), [("shop", "waits for data, which a migration may need"), ("other", "restored")]
)
def test_the_plan_names_the_missing_volume_for_which_a_migration_holds_a_service(network, said):
    async def test(swarm):
        await with_database(swarm)
        await with_release_command(swarm, network=network)
        state = State.parse(b"".join(swarm.store.snapshot()()))
        await lose(swarm, OLDER)
        recovery, web = copy.deepcopy(swarm.store.cluster.recovery), state.services[swarm.service("web").id]
        assert planned_start(web, state, recovery) == "restored"
        recovery.volumes[0].ClearField("source")
        assert planned_start(web, state, recovery) == said

    in_virtual_time(test)()


@in_virtual_time
async def test_a_service_with_a_past_release_command_waits_for_its_dependencies(swarm):
    await with_database(swarm)
    await with_release_command(swarm, network="other", depends_on=[{"service": "db"}])
    await lose(swarm, NEWER)
    async with swarm.leading():
        await swarm.start()
        assert slots(swarm, "web") == []
        await start(swarm)
        assert slots(swarm, "web") == [1]


@in_virtual_time
async def test_a_volume_that_a_user_lets_start_empty_is_outdated(swarm):
    await with_database(swarm)
    await with_release_command(swarm)
    await lose(swarm, NEWER)
    empty = LostVolume(source=LostVolume.SOURCE_EMPTY, taken_at={})
    await swarm.calls.PlanRecovery(PlanRecoveryRequest(choices={0: empty}), None)
    async with swarm.leading():
        await start(swarm)
        assert slots(swarm, "web") == [RELEASE_SLOT]


@in_virtual_time
async def test_after_a_failed_release_command_the_service_starts_and_the_recovery_can_retry(swarm):
    await with_database(swarm)
    await with_release_command(swarm)
    await lose(swarm, OLDER)
    async with swarm.leading():
        await start(swarm)
        await report(swarm, "web", FAILED)
        web = swarm.service("web")
        assert (slots(swarm, "web"), web.update_status.state) == ([1], 0)
        assert "no such table" in web.rerun.failure
        await swarm.start()
        assert slots(swarm, "web") == [1, RELEASE_SLOT]
        await report(swarm, "web", COMPLETE)
        assert not swarm.service("web").HasField("rerun")


@pytest.mark.parametrize("depends_on", [[], [{"service": "web"}]], ids=["never ready", "waits for the service"])
def test_a_database_does_not_hold_a_rerun_for_ever(depends_on):
    async def test(swarm):
        await with_database(swarm, depends_on=depends_on)
        await with_release_command(swarm)
        await lose(swarm, OLDER)
        async with swarm.leading():
            await swarm.restore(0)
            await swarm.start()
            await asyncio.sleep(0 if depends_on else 610)
            assert slots(swarm, "web") == [RELEASE_SLOT]

    in_virtual_time(test)()


@in_virtual_time
async def test_slots_with_their_own_volumes_wait_for_the_rerun(swarm):
    await with_database(swarm)
    await swarm.give("w1", "own-3")
    await with_release_command(swarm, "source=own-{{.Task.Slot}},on-loss=empty")
    await swarm.add_task("web", 3, "w1")
    await lose(swarm, OLDER)
    async with swarm.leading():
        await swarm.restore(1)
        await start(swarm)
        assert slots(swarm, "web") == [RELEASE_SLOT]
        await report(swarm, "web", COMPLETE)
        assert slots(swarm, "web") == [3]


@pytest.mark.parametrize("mode", [JOB, ONE], ids=["job", "one-shot service"])
def test_an_awaited_job_runs_again_before_the_service(mode):
    async def test(swarm):
        await with_database(swarm)
        await with_job(swarm, mode)
        assert list(await lose(swarm, OLDER)) == ["migrate"]
        async with swarm.leading():
            await swarm.start()
            assert slots(swarm, "web") == []
            await start(swarm)
            assert (slots(swarm, "migrate"), slots(swarm, "web")) == ([1], [])
            await report(swarm, "migrate", COMPLETE)
            await swarm.start()
            assert (slots(swarm, "migrate"), slots(swarm, "web")) == ([], [1])

    in_virtual_time(test)()


@pytest.mark.parametrize(
    ("age", "fields", "said"),
    [(NEWER, {}, []), (OLDER, {"awaits": []}, []), (OLDER, {"condition": "CONDITION_NONE"}, [True])],
    ids=["newer data", "not awaited", "at most once"],
)
def test_no_other_job_runs_again(age, fields, said):
    async def test(swarm):
        await with_database(swarm)
        await with_job(swarm, **fields)
        assert ["NOT repeated" in text for text in (await lose(swarm, age)).values()] == said
        async with swarm.leading():
            await start(swarm)
            assert (slots(swarm, "migrate"), slots(swarm, "web")) == ([], [1])

    in_virtual_time(test)()


async def in_stack(swarm, explicit_restarts, run_id="r"):
    job = copy.deepcopy(swarm.service("migrate"))
    job.spec.annotations.labels[STACK] = "shop"
    await swarm.put(job)
    stack = Stack(id="s", name="shop", run_id=run_id, explicit_restarts=explicit_restarts)
    await swarm.store.update(lambda tx: tx.create(stack))


@pytest.mark.parametrize(("explicit", "run_id", "expected"), [([], "r", [1]), (["migrate"], "r", []), ([], "", [])])
def test_a_job_of_a_compose_file_runs_at_most_once_only_by_its_restart_policy(explicit, run_id, expected):
    async def test(swarm):
        await with_database(swarm)
        await with_job(swarm, condition="CONDITION_NONE")
        await in_stack(swarm, explicit, run_id)
        await lose(swarm, OLDER)
        async with swarm.leading():
            await start(swarm)
            assert slots(swarm, "migrate") == expected

    in_virtual_time(test)()


@in_virtual_time
async def test_a_failed_job_lets_the_service_start_but_does_not_excuse_a_later_run(swarm):
    await with_database(swarm)
    await with_job(swarm, condition="CONDITION_NONE")
    await in_stack(swarm, [])
    await lose(swarm, OLDER)
    async with swarm.leading():
        await start(swarm)
        await report(swarm, "migrate", FAILED)
        job = copy.deepcopy(swarm.service("migrate"))
        assert (slots(swarm, "web"), job.rerun.failure) == ([1], "the job failed: no such table")
        job.spec.task.container.image = "db:2"
        await swarm.control.UpdateService(
            UpdateServiceRequest(service_id=job.id, spec=job.spec, version=job.meta.version), None
        )
        await asyncio.sleep(5)
        await report(swarm, "migrate", FAILED)
        assert not swarm.service("migrate").HasField("rerun")


@in_virtual_time
async def test_a_job_that_is_restarted_without_end_counts_as_failed(swarm):
    await with_database(swarm)
    await with_job(swarm)
    await lose(swarm, OLDER)
    async with swarm.leading():
        await start(swarm)
        for _ in range(5):
            await report(swarm, "migrate", FAILED)
            await asyncio.sleep(60)
        assert (slots(swarm, "web"), bool(swarm.service("migrate").rerun.failure)) == ([1], True)
