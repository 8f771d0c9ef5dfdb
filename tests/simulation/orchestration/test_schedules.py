"""Scheduled jobs on virtual time, with the real store, operations and loops (docs/reference/schedules.md)."""

import asyncio
import copy
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

import pytest
from google.protobuf import text_format

from flota.manager.clocks.clock import timestamp
from flota.manager.control.event_summaries import summarize
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import runs, services
from flota.rpc.errors import FailedPrecondition, InvalidArgument, OutOfSequence, PermissionDenied
from flota.specs.rollout.status import evaluate, is_converged
from flota.specs.services.schedules import schedule_warnings
from flota.v1.specs_pb2 import SecretSpec
from flota.v1.types_pb2 import Annotations, NodeState, TaskState
from flota.v1.users_pb2 import User, UserRole
from tests.simulation.orchestration.clocks import LeadersClock
from tests.simulation.orchestration.scheduled import HOURLY, at, change_cluster, jobs
from tests.simulation.scenes import on_virtual_time

pytestmark = pytest.mark.slow

BAD = 'task { container { image: "bad" } }'
NEW = 'task { container { image: "app:2" } }'
NO_RESTART = "task { restart { condition: CONDITION_NONE } }"


def labels(**more):
    said = {"enable": "true", "schedule": "0 0 * * * *"} | more
    pairs = (
        f'labels {{ key: "swarm.cronjob.{key.replace("_", "-")}" value: "{value}" }}' for key, value in said.items()
    )
    return f"annotations {{ {' '.join(pairs)} }}"


def expected_scheduled_times(zone, local_time, days):
    """Yield each day's first instant at or after `local_time` in the zone. Computed independently of cronsim."""
    for day in (date(2026, 1, 1) + timedelta(days=number) for number in range(367)):
        if days == "SUN" and day.isoweekday() != 7:
            continue
        wanted = datetime.combine(day, local_time)
        scheduled_time = wanted.replace(tzinfo=ZoneInfo(zone)).astimezone(UTC) - timedelta(hours=2)
        while scheduled_time.astimezone(ZoneInfo(zone)).replace(tzinfo=None) < wanted:
            scheduled_time += timedelta(minutes=15)
        yield scheduled_time.strftime("%Y-%m-%dT%H:%M:%SZ")


# The clocks change on Sundays.
@pytest.mark.parametrize(
    ("seed", "days"), [(0, "SUN"), *(pytest.param(n, "*", marks=pytest.mark.soak) for n in (0, 1))]
)
@on_virtual_time
async def test_a_year_of_schedules_in_three_zones_runs_each_time_once_despite_failovers(seed, days):
    # These times are skipped or repeated once in the year. Lord Howe's clocks change by half an hour.
    times = {"Europe/Madrid": time(2, 30), "America/Havana": time(0, 30), "Australia/Lord_Howe": time(2, 15)}
    if seed % 2:
        times["Australia/Lord_Howe"] = time(1, 45)
    async with jobs(1, seed) as world:
        world.ledger.latency, world.ledger.fails = (0.001, 0.05), 0.03
        expected = {}
        for zone, local in times.items():
            name = zone.rpartition("/")[2].lower()
            await world.add(
                f'replicated_job {{}} schedule {{ cron: "{local:%M %H} * * {days}" time_zone: "{zone}" }}', name
            )
            scheduled_times = expected_scheduled_times(zone, local, days)
            expected[name] = [one for one in scheduled_times if "2026-01-01T00:02" < one < "2027-01-01"]
        changes = 0
        for scheduled_time in sorted(at(one) for scheduled_times in expected.values() for one in scheduled_times):
            # Most failovers happen just as a run starts or ends.
            when = scheduled_time + world.rng.choice([-1, 0, 0.01, 0.03, 0.06, 0.3, 5.3, 900])
            if world.rng.random() < 0.25 and when > world.clock.now():
                await asyncio.sleep(when - world.clock.now())
                world.stop_leader()
                await asyncio.sleep(world.rng.choice([0.3, 1, 5, 600]))
                world.start_leader()
                changes += 1
        await world.until_time("2027-01-01T00:00:00Z")
        assert changes > 25
        for name, scheduled_times in expected.items():
            assert len(scheduled_times) == (365 if days == "*" else 52)
            assert world.started(name) == scheduled_times
            assert {text.split()[1] for text in world.runs(name)} == {"succeeded"}
            assert len(world.tasks(world.service(name).id)) == 5


@on_virtual_time
async def test_creating_updating_restarting_and_rolling_back_start_no_run():
    async with jobs() as world:
        created = await world.add()
        assert created.schedule_status.next_at.seconds == at("2026-01-01T01:00Z")
        assert is_converged(evaluate(created, [], {}, None, 0).rollout)
        for text in (NEW, "task { force_update: 1 }", "stopped: true", "stopped: false"):
            await world.edit(text)
            await asyncio.sleep(10)
        await world.do(services.roll_back_service, "job", 1)
        await world.until_time("00:59:59")
        assert not world.made
        await world.until_time("01:30:00")
        await world.edit(NEW)
        assert schedule_warnings(await world.edit("", clear="schedule"))
        await world.until_time("05:00:30")
        assert world.started() == ["2026-01-01T01:00:00Z"]
        await world.edit('task { container { image: "app:3" } }')
        await asyncio.sleep(10)
        assert len(world.made) == 2, "it is an ordinary job again"


@on_virtual_time
async def test_a_new_schedule_applies_immediately_without_catching_up():
    async with jobs() as world:
        await world.add()
        await world.until_time("00:40:00")
        await world.edit('schedule { cron: "30,45 * * * *" }')
        await world.until_time("01:10:00")
        assert world.runs() == ["00:45 succeeded"]


@on_virtual_time
async def test_a_deploy_at_the_scheduled_time_neither_loses_the_run_nor_is_out_of_sequence():
    async with jobs() as world:
        await world.add()
        await asyncio.sleep(1)
        read = world.service()
        await world.until_time("01:00:30")
        spec = type(read.spec).FromString(read.spec.SerializeToString())
        spec.task.container.image = "app:2"
        await world.do(services.update_service, "job", spec, read.meta.version)
        await world.until_time("02:00:30")
        with pytest.raises(OutOfSequence):
            await world.do(services.update_service, "job", read.spec, read.meta.version)
        world.stop_leader()
        await world.until_time("03:00:01")
        await world.edit('task { container { image: "app:3" } }')
        world.start_leader()
        await asyncio.sleep(10)
        assert [task.spec.container.image for task in world.made.values()] == ["app:1", "app:2", "app:3"]


@on_virtual_time
async def test_a_run_in_progress_keeps_its_spec_during_a_deploy():
    async with jobs() as world:
        await world.add(f"{HOURLY} replicated_job {{ total_completions: 3 max_concurrent: 1 }}")
        await world.until_time("01:00:02")
        await world.edit(f"{NEW} replicated_job {{ total_completions: 2 }}")
        await world.until_time("02:30:00")
        assert [task.spec.container.image for task in world.made.values()] == ["app:1"] * 3 + ["app:2"] * 2
        assert world.runs() == ["01:00 succeeded", "02:00 succeeded"]


@on_virtual_time
async def test_a_run_whose_secret_was_removed_by_a_deploy_fails_instead_of_hanging():
    async with jobs() as world:
        await world.do(
            secrets_and_configs.create_file,
            secrets_and_configs.SECRET,
            SecretSpec(annotations=Annotations(name="key"), data=b"1"),
        )
        secret = 'task { container { secrets { secret_name: "key" } } }'
        await world.add(f"{HOURLY} {secret} replicated_job {{ total_completions: 2 max_concurrent: 1 }}")
        await world.until_time("01:00:02")
        await world.edit(NEW, clear="task")
        await world.do(secrets_and_configs.remove_file, secrets_and_configs.SECRET, "key")
        await world.until_time("02:30:00")
        assert world.runs() == ["01:00 failed", "02:00 succeeded"]
        assert "a secret that the run began with was removed" in world.service().schedule_status.history[0].message


@pytest.mark.parametrize(
    ("catch_up", "last"), [("", "00:00 succeeded"), ("schedule { catch_up { seconds: 10 } }", "00:00 missed")]
)
@on_virtual_time
async def test_after_an_outage_only_the_newest_scheduled_time_runs_if_it_is_not_too_late(catch_up, last):
    async with jobs() as world:
        await world.add(f'replicated_job {{}} schedule {{ cron: "* * * * *" }} {catch_up}')
        world.stop_leader()
        await world.until_time("2026-03-01T00:00:20Z")
        world.start_leader()
        await asyncio.sleep(10)
        assert world.runs() == ["00:02 missed", last]
        assert world.started() == ([] if catch_up else ["2026-03-01T00:00:00Z"])
        await asyncio.sleep(40)
        assert world.runs()[-1] == "00:01 succeeded"


@on_virtual_time
async def test_a_new_leader_waits_for_the_runs_status_before_skipping_the_next_run():
    async with jobs(1) as world:
        await world.add()
        await world.until_time("01:00:02")
        world.stop_leader()
        (agent,) = world.agents.values()
        agent.alive = False
        await world.until_time("02:10:00")
        world.start_leader()
        await asyncio.sleep(5)
        agent.alive = True
        await agent.report(agent.running.pop(), TaskState.TASK_STATE_COMPLETE)
        await asyncio.sleep(10)
        assert world.runs() == ["01:00 succeeded", "02:00 succeeded"]


@on_virtual_time
async def test_scheduled_times_while_a_job_is_stopped_do_not_count_as_missed():
    async with jobs() as world:
        await world.add()
        await world.until_time("01:00:02")
        await world.edit("stopped: true")
        with pytest.raises(FailedPrecondition, match="is stopped"):
            await world.do(runs.run_now, "job")
        await world.until_time("04:00:10")
        await world.edit("stopped: false")
        await world.until_time("05:10:00")
        assert world.runs() == ["01:00 cancelled", "05:00 succeeded"]
        assert len(world.made) == 2


@pytest.mark.parametrize(
    ("overlap", "expected"),
    [
        ("SKIP", ["01:00 succeeded", "03:00 skipped", "04:00 running"]),
        ("QUEUE", ["01:00 succeeded", "02:00 running", "03:00 skipped"]),
        ("REPLACE", ["01:00 cancelled", "02:00 cancelled", "03:00 cancelled", "04:00 running"]),
    ],
)
@on_virtual_time
async def test_overlap_policies(overlap, expected):
    async with jobs() as world:
        world.lasts, world.faults.stop = 2.5 * 3600, (1, 9)
        await world.add(f"{HOURLY} replicated_job {{ total_completions: 3 }} schedule {{ overlap: OVERLAP_{overlap} }}")

        def is_late():
            assert len({task.job_iteration.index for task in world.running()}) <= 1
            return world.clock.now() > at("2026-01-01T04:00:00Z") - 1

        with world.store.watch("service") as changes:
            await world.until(is_late, 5 * 3600)
            await asyncio.sleep(20)
            events = [summarize(event, world.store) for event in changes.drain()]
        assert world.runs() == expected
        skips = [
            event.attributes["run.skipped"][11:16] for event in events if event and "run.skipped" in event.attributes
        ]
        assert skips == {"SKIP": ["02:00", "03:00"], "QUEUE": ["03:00"], "REPLACE": []}[overlap]


@pytest.mark.parametrize("more", ["", 'task { placement { constraints: "node.labels.none==such" } }'])
@on_virtual_time
async def test_the_time_limit_ends_a_run_that_hangs_or_finds_no_node(more):
    async with jobs() as world:
        world.lasts = 1e6
        await world.add(f"{HOURLY} schedule {{ time_limit {{ seconds: 600 }} }} {more}")
        await world.until_time("01:09:59")
        assert world.runs() == ["01:00 running"]
        await world.until_time("01:10:10")
        assert (world.runs(), world.running()) == (["01:00 timed out"], [])
        await world.until_time("02:00:10")
        assert world.runs()[-1] == "02:00 running"


@pytest.mark.parametrize(("policy", "tasks"), [("", 3), ("task { restart { max_attempts: 5 } }", 6), (NO_RESTART, 1)])
@on_virtual_time
async def test_retries_are_finite_and_the_last_failure_keeps_its_tasks(policy, tasks):
    async with jobs() as world:
        await world.add(f"{HOURLY} {BAD} {policy}")
        await world.until_time("01:59:00")
        assert (world.runs(), world.started()) == (["01:00 failed"], ["2026-01-01T01:00:00Z"] * tasks)
        await world.edit(NEW)
        await world.until_time("23:30:00")
        assert (len(world.runs()), world.runs()[:2]) == (20, ["01:00 failed", "05:00 succeeded"])
        assert len(world.tasks(world.service().id)) == tasks + 5


@on_virtual_time
async def test_a_global_job_runs_on_each_node_and_fails_without_one():
    async with jobs(3) as world:
        await world.add('global_job {} schedule { cron: "0 * * * *" }')
        await world.until_time("01:30:00")
        await world.add_node()
        await world.kill(next(iter(world.agents)))
        await world.until_time("01:59:00")
        assert len(world.made) == 3, "a node that joins waits for the next run"
        await world.until_time("02:30:00")
        await world.edit('task { placement { constraints: "node.labels.none==such" } }')
        await world.until_time("03:30:00")
        assert (world.runs(), len(world.made)) == (["01:00 succeeded", "02:00 succeeded", "03:00 failed"], 6)


async def cut_off(world):
    """Make the running task's node unreachable. Returns its agent and the task's id."""
    await world.until_time("01:00:05")
    (task,) = world.running()

    def down(node):
        node.status.state = NodeState.NODE_STATE_DOWN
        node.status.silent_since.CopyFrom(timestamp(world.clock.now()))

    world.rules.check = world.rules._check_place = lambda *_: None
    agent = world.agents[task.node_id]
    agent.alive = False
    await world.change_node(task.node_id, down)
    return agent, task.id


async def report_end(world, agent, task_id, state=TaskState.TASK_STATE_COMPLETE):
    agent.running.clear()
    agent.alive = True
    await agent.report(task_id, state)
    await world.change_node(agent.node_id, lambda node: setattr(node.status, "state", NodeState.NODE_STATE_READY))
    await asyncio.sleep(10)


@on_virtual_time
async def test_with_lost_after_a_run_gets_a_replacement_task_which_is_dropped_when_the_first_reports_success():
    async with jobs() as world:
        world.lasts = 1000
        await world.add(f"{HOURLY} lost_after {{ duration {{ seconds: 15 }} }}")
        agent, task_id = await cut_off(world)
        await asyncio.sleep(60)
        assert world.started() == ["2026-01-01T01:00:00Z"] * 2
        await report_end(world, agent, task_id)
        assert (world.runs(), world.running()) == (["01:00 succeeded"], [])


@pytest.mark.parametrize(("outage_seconds", "result"), [(120, "succeeded"), (600, "failed")])
@pytest.mark.parametrize("policy", ["", NO_RESTART])
@on_virtual_time
async def test_a_run_on_an_unreachable_node_is_not_started_again(outage_seconds, result, policy):
    async with jobs() as world:
        world.lasts = 1000
        await change_cluster(world, lambda cluster: cluster.spec.lost_after.duration.FromSeconds(15))
        await world.add(f"{HOURLY} {policy}")
        agent, task_id = await cut_off(world)
        await asyncio.sleep(outage_seconds)
        await report_end(world, agent, task_id)
        assert (world.runs(), len(world.made)) == ([f"01:00 {result}"], 1)
        assert result == "succeeded" or "may have done" in world.service().schedule_status.history[0].message


@on_virtual_time
async def test_a_failure_that_an_unreachable_node_reports_later_is_retried():
    async with jobs() as world:
        world.lasts = 1000
        await world.add()
        agent, task_id = await cut_off(world)
        await asyncio.sleep(120)
        await report_end(world, agent, task_id, TaskState.TASK_STATE_FAILED)
        assert world.started() == ["2026-01-01T01:00:00Z"] * 2


@on_virtual_time
async def test_a_node_that_stays_unreachable_does_not_block_the_next_run():
    async with jobs() as world:
        world.lasts = 1000
        await world.add()
        await cut_off(world)
        await world.until_time("02:30:00")
        assert world.runs() == ["01:00 failed", "02:00 succeeded"]


@on_virtual_time
async def test_a_manual_run_leaves_the_schedule_alone():
    async with jobs() as world:
        await world.add()
        await world.do(runs.run_now, "job")
        with pytest.raises(FailedPrecondition, match="run manual-1 of service job is still going"):
            await world.do(runs.run_now, "job")
        await world.until_time("01:30:00")
        assert world.runs() == ["manual-1 succeeded", "01:00 succeeded"]


@on_virtual_time
async def test_runs_require_the_permissions_of_the_schedules_owner():
    async with jobs() as world:
        for name, stack in (("ann", "shop"), ("ben", "blog")):
            user = User(name=name, role=UserRole.USER_ROLE_OPERATOR, serial="1", stacks=[stack])
            await change_cluster(world, lambda cluster, user=user: cluster.users[user.name].CopyFrom(user))
        await world.add(user="ann")
        with pytest.raises(PermissionDenied):
            await world.do(runs.run_now, "job", user="ben")
        await world.until_time("01:00:02")
        await change_cluster(world, lambda cluster: cluster.users.pop("ann"))
        await world.until_time("02:30:00")
        assert "user ann was removed" in world.service().schedule_status.history[-1].message
        await world.edit("task { force_update: 1 }")
        await world.until_time("03:30:00")
        assert world.runs() == ["01:00 succeeded", "02:00 refused", "03:00 succeeded"]


@on_virtual_time
async def test_a_clock_that_is_set_back_a_little_repeats_no_run():
    async with jobs() as world:
        clock = LeadersClock(world)
        await world.add()
        # Each correction sets the clock from five past the hour back to five to.
        for moment, correct in (("01:05:00", clock.step), ("02:05:00", clock.fail_over)):
            await world.until_time(moment)
            await correct(-600)
            await asyncio.sleep(2)
        await world.until_time("03:30:00")
        assert world.runs() == ["01:00 succeeded", "02:00 succeeded", "03:00 succeeded"]


@on_virtual_time
async def test_a_clock_that_was_far_behind_for_a_moment_repeats_no_run():
    async with jobs() as world:
        clock = LeadersClock(world)
        await world.add()
        await world.until_time("01:05:00")
        for step in (-86400, 86400):
            await clock.step(step)
            await asyncio.sleep(60)
        await world.until_time("02:30:00")
        assert world.started() == ["2026-01-01T01:00:00Z", "2026-01-01T02:00:00Z"]


@on_virtual_time
async def test_a_clock_that_is_set_back_leaves_finished_runs_as_they_are():
    async with jobs() as world:
        clock = LeadersClock(world)
        await world.add()
        await world.until_time("01:05:00")
        (finished,) = world.service().schedule_status.history
        await clock.step(-600)
        await asyncio.sleep(5)
        assert list(world.service().schedule_status.history) == [finished]


@on_virtual_time
async def test_a_step_forward_does_not_fail_a_run_whose_node_is_unreachable():
    async with jobs() as world:
        clock, world.lasts = LeadersClock(world), 1000
        await world.add(f"{HOURLY} {NO_RESTART}")
        agent, task_id = await cut_off(world)
        await asyncio.sleep(60)
        await clock.step(600)
        await asyncio.sleep(60)
        await report_end(world, agent, task_id)
        assert world.runs() == ["01:00 succeeded"]


@on_virtual_time
async def test_a_clock_that_was_far_ahead_does_not_end_the_schedule():
    async with jobs() as world:
        clock = LeadersClock(world)
        await world.add()
        await world.until_time("00:10:00")
        await clock.step(365 * 86400)
        await asyncio.sleep(120)
        await clock.step(-365 * 86400)
        await asyncio.sleep(2)
        await world.until_time("01:30:00")
        assert world.started() == ["2027-01-01T00:00:00Z", "2026-01-01T01:00:00Z"]
        assert world.service().schedule_status.history[0].message.startswith("the clock was set forward")


@on_virtual_time
async def test_a_run_waits_for_its_dependencies_and_nothing_waits_for_a_schedule():
    async with jobs() as world:
        world.lasts = 1e6
        await world.add(f'{HOURLY} depends_on {{ service: "db" }}')
        await world.add('depends_on { service: "job" }', "web")
        await world.until_time("00:30:00")
        assert (len(world.running()), world.service().waits_for) == (1, "")
        await world.until_time("01:10:00")
        assert (world.runs(), world.started()) == (["01:00 running"], [])
        await world.add("", "db")
        await asyncio.sleep(10)
        assert len(world.started()) == 1


@pytest.mark.parametrize(("mode", "tasks"), [("replicated { replicas: 0 }", 2), ("global {}", 3)])
@on_virtual_time
async def test_swarm_cronjob_labels_are_honored_without_duplicate_runs(mode, tasks):
    async with jobs(3) as world:
        await world.add(f"{mode} {NO_RESTART} {labels(schedule='0 0 3 * * *', replicas='2')}")
        itself = 'replicated { replicas: 0 } task { container { image: "a/swarm-cronjob:1" env: "TZ=Europe/Berlin" } }'
        await world.add(itself, "cronjob")
        for moment, scale in (("02:00:00", 2), ("02:00:20", 0)):
            # Simulate swarm-cronjob's updates at the scheduled time and after the run.
            await world.until_time(moment)
            replicas = f"replicated {{ replicas: {scale} }}" if "replicated" in mode else ""
            await world.edit(f"{replicas} task {{ force_update: {scale + 7} }}")
        await world.do(services.remove_service, "cronjob")
        await world.until_time("2026-01-02T04:00:00Z")
        assert world.started() == ["2026-01-01T02:00:00Z"] * tasks + ["2026-01-02T02:00:00Z"] * tasks
        await world.edit(labels(enable="false"))
        await world.until_time("2026-01-03T04:00:00Z")
        assert world.runs() == ["02:00 succeeded"] * 2


@on_virtual_time
async def test_cronjob_labels_are_ignored_on_servers_and_adopted_after_an_upgrade():
    async with jobs() as world:
        world.lasts = 1e6
        assert "restarted whenever it ends" in schedule_warnings(await world.add(labels(), "server"))[0]
        with pytest.raises(InvalidArgument, match=r"invalid label swarm.cronjob.schedule 'often': five fields"):
            await world.add(f"{NO_RESTART} {labels(schedule='often')}")
        await world.add(NO_RESTART)
        await asyncio.sleep(10)
        before = {task.id for task in world.running()}
        # Release 0.1.0 stored the labels, and ran the service like any other.
        stored = copy.deepcopy(world.service())
        text_format.Merge(labels(schedule="CRON_TZ=Asia/Kolkata 0 * * * *", skip_running="true"), stored.spec)
        await world.store.update(lambda tx: tx.update(stored))
        await world.until_time("00:40:00")
        assert world.runs() == ["manual-0 running", "00:30 skipped"]
        assert len(before) == 2
        assert {task.id for task in world.running()} == before
