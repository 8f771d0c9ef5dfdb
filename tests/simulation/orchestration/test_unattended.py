"""Sleep, followed images, commits and schedules after a failed update or a rollback, each with its opposite case."""

import asyncio
import copy
import errno
import shlex
from unittest.mock import AsyncMock, MagicMock

import pytest

from flota.cli.output.services import replicas
from flota.client.text.rollout import release_facts
from flota.integrations.git import GitError
from flota.manager.access.owners import caller_of
from flota.manager.control.services import Services, update_as_requested
from flota.manager.controllers.notifications.deploys import successful_deploys
from flota.manager.controllers.sleeping import SleepingServices
from flota.manager.controllers.stacks.planning import make_plan
from flota.manager.operations.services import services, sleep, update_controls
from flota.manager.operations.swarm import git_sync
from flota.rpc.errors import PermissionDenied
from flota.specs.findings import Finding, Severity
from flota.specs.messages.problems import is_advice
from flota.specs.services.service_tasks import is_asleep
from flota.v1.control_pb2 import ListServiceStatusesRequest, UpdateServiceRequest
from flota.v1.releases_pb2 import SOURCE_FAULT_GIT_CREDENTIALS
from flota.v1.stack_pb2 import ON_FAILURE_ROLLBACK, DeployInput
from flota.v1.users_pb2 import Owner
from tests.simulation.orchestration.followed import digest
from tests.simulation.orchestration.shop import (
    QUIET_SLEEPER,
    ROLLS_BACK,
    app,
    db,
    file,
    job,
    shop,
    until,
    version_of,
)
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow

FOLLOWS = {"follow_image": True}
START_FIRST = {"update_config": {"order": "start-first"}, "rollback_config": {"order": "start-first"}}
AFTER_MIGRATION = {"migrate": {"condition": "service_completed_successfully"}}
# Seconds for two polls of a followed image.
POLLS = 700


def running(world, name="web"):
    return sorted(version_of(task.spec) for task in world.running() if task.service_annotations.name == f"shop_{name}")


def image(world, name="web"):
    """The version that was pushed as the service's digest."""
    return next(version for version in ("1", "2", "3", "bad") if world.container(name).image.endswith(digest(version)))


async def alarms(world, *codes):
    return [problem for problem in await found(world.store, world.clock.now(), *codes) if not is_advice(problem)]


async def roll_back_service(world, name="web", to=0):
    request = UpdateServiceRequest(service_id=f"shop_{name}", version=world.service(f"shop_{name}").meta.version)
    request.rollback, request.rollback_to = UpdateServiceRequest.ROLLBACK_PREVIOUS, to
    await world.do(update_as_requested, request)
    await asyncio.sleep(POLLS)


async def roll_back_stack(world, revision=1):
    """Return the findings of the rollback."""
    await world.submit("RollbackStack", DeployInput(revision=revision))
    run = world.store.stack_runs.get(world.store.stacks.by_name("shop").run_id)
    await asyncio.sleep(POLLS)
    return [Finding.from_message(event.finding) for event in run.events if event.HasField("finding")]


async def set_image(world, reference):
    spec = copy.deepcopy(world.service("shop_web").spec)
    spec.task.container.image = reference
    await world.do(services.update_service, "shop_web", spec)
    await asyncio.sleep(POLLS)


# Sleep.


async def sleep_and_wake(world):
    """Return whether the service has slept."""
    ids = [world.service("shop_web").id]
    slept = await world.store.update(lambda tx: sleep.put_to_sleep(tx, ids, world.clock.now()))
    await asyncio.sleep(120)
    await world.store.update(lambda tx: sleep.wake(tx, ids))
    await asyncio.sleep(61)
    return bool(slept)


@on_virtual_time
async def test_a_service_stays_awake_while_its_failed_update_is_paused_and_sleeps_after_the_rollback():
    async with shop() as world:
        await world.deploy(file(web=app(1, QUIET_SLEEPER, deploy=START_FIRST)))
        await world.deploy(file(web=app("bad", QUIET_SLEEPER, deploy=START_FIRST)))
        assert (await sleep_and_wake(world), running(world)) == (False, ["1"])
        await roll_back_service(world)
        assert (await sleep_and_wake(world), running(world)) == (True, ["1"])


@on_virtual_time
async def test_a_service_stays_awake_while_its_rollback_is_paused():
    async with shop() as world:
        await world.deploy(file(web=app(1, QUIET_SLEEPER, deploy=START_FIRST)))
        await world.deploy(file(web=app(2, QUIET_SLEEPER, deploy=START_FIRST)))
        world.broken.add("1")
        await roll_back_service(world)
        assert (await sleep_and_wake(world), running(world)) == (False, ["2"])


@on_virtual_time
async def test_a_service_sleeps_after_a_failed_release_command_and_wakes_with_the_old_version():
    async with shop() as world:
        await world.deploy(file(web=app(1, QUIET_SLEEPER | {"release_command": "true"})))
        await world.deploy(file(web=app(2, QUIET_SLEEPER | {"release_command": "false"})))
        assert (await sleep_and_wake(world), running(world)) == (True, ["1"])


@on_virtual_time
async def test_sleep_does_not_start_the_old_program_on_a_volume_that_the_new_one_has_written():
    async with shop() as world:
        watched = {"update_config": {"monitor": "10m"}}
        await world.deploy(file(web=db(1, flota=QUIET_SLEEPER, deploy=watched)), wait=700)
        await world.deploy(file(web=db(2, flota=QUIET_SLEEPER, deploy=watched)), wait=60)
        await world.do(update_controls.pause_update, "shop_web")
        await sleep_and_wake(world)
        assert running(world) == ["2"]


@on_virtual_time
async def test_only_the_service_that_is_being_backed_up_stays_awake():
    async with shop() as world:
        other = QUIET_SLEEPER | {"routes": ["other.test"]}
        await world.deploy(file(web=db(1, flota=QUIET_SLEEPER), other=app(1, other)), wait=30)
        backed_up = {world.service("shop_web").id}
        loop = asyncio.create_task(SleepingServices(world.store, world.clock, backed_up.__contains__).run())
        await asyncio.sleep(300)
        assert (running(world), running(world, "other")) == (["1"], [])
        backed_up.clear()
        await asyncio.sleep(100)
        assert is_asleep(world.service("shop_web"))
        loop.cancel()


# A commit after a rollback.


async def roll_back_a_release(world):
    await world.follow(file(api=app(1), web=app(1)))
    await world.push(file(api=app(2), web=app(2), mailer=app(2)))
    await roll_back_stack(world)


def last_announcement(world):
    return successful_deploys(world.store, world.clock.now())[-1].text


@pytest.mark.parametrize("api", [app(3), app(2, user="app")], ids=["a rolled back field", "another field"])
@on_virtual_time
async def test_a_commit_keeps_a_rejected_version_away_and_is_reported_as_deployed_in_part(api):
    async with shop() as world:
        await roll_back_a_release(world)
        await world.push(file(api=api, web=app(2), mailer=app(2)))
        assert (world.specs()["web"], "mailer" in world.specs()) == ("1", False)
        assert "deployed in part" in last_announcement(world)
        await world.change_leader()
        await asyncio.sleep(POLLS)
        (problem,) = await alarms(world)
        assert problem.text.endswith("shop_mailer (removed), shop_web")
        assert ("shop_api" in problem.text) == ("user" in api)
        assert problem.fix.endswith("other changes by hand: flota stack sync shop")
        await world.do(git_sync.sync, "shop")
        await asyncio.sleep(200)
        assert (world.specs()["web"], world.specs()["mailer"], await alarms(world)) == ("2", "2", [])
        assert "is deployed" in last_announcement(world)


@on_virtual_time
async def test_the_problem_names_a_service_until_it_is_repaired_and_outlasts_another_rollback():
    async with shop() as world:
        await world.follow(file(api=app(1), web=app(1)))
        await world.push(file(api=app(2), web=app(2)))
        await roll_back_service(world, "api")
        await roll_back_service(world, "web")
        await world.push(file(api=app(3), web=app(2)))
        assert world.specs() == {"api": "3", "web": "1"}
        await roll_back_service(world, "api")
        assert [problem.text.rpartition(": ")[2] for problem in await alarms(world)] == ["shop_web"]
        await roll_back_service(world, "web")
        assert (world.specs()["web"], await alarms(world)) == ("2", [])
        await roll_back_service(world, "web")
        assert (world.specs()["web"], await alarms(world)) == ("1", [])


@pytest.mark.parametrize("prune", [False, True])
@on_virtual_time
async def test_a_rolled_back_service_that_the_commit_lacks_is_old_only_if_a_sync_removes_it(prune):
    async with shop() as world:
        await world.follow(file(api=app(1), old=app(1)), prune=prune)
        await world.push(file(api=app(2)) if prune else file(api=app(2), old=app(2)))
        await roll_back_stack(world)
        await world.push(file(api=app(3)))
        assert [problem.text.endswith(": shop_old") for problem in await alarms(world)] == [True] * prune
        await world.do(git_sync.sync, "shop")
        await asyncio.sleep(200)
        assert await alarms(world) == []


@pytest.mark.parametrize("then", ["a comment", "new settings", "a revert", "a whole new version"])
@on_virtual_time
async def test_a_rollback_that_no_commit_has_split_is_no_problem(then):
    texts = {
        "a comment": file(api=app(2), web=app(2), mailer=app(2)) + " # a comment",
        "a revert": file(api=app(1), web=app(1)),
        "a whole new version": file(api=app(3), web=app(3), mailer=app(3)),
    }
    async with shop() as world:
        await roll_back_a_release(world)
        if then in texts:
            world.servers.push(texts[then])
        else:
            await world.do(git_sync.follow, "shop", world.store.followed_stacks.by_name("shop").spec)
        for _ in range(20):
            await asyncio.sleep(8)
            assert await alarms(world, "commit-partial") == []


@pytest.mark.parametrize("then", ["a commit repairs the rest", "the stack is rolled back"])
@on_virtual_time
async def test_the_problem_ends_with_the_mix(then):
    async with shop() as world:
        await roll_back_a_release(world)
        await world.push(file(api=app(3), web=app(2), mailer=app(2)))
        if then == "the stack is rolled back":
            await roll_back_stack(world)
        else:
            await world.push(file(api=app(3), web=app(3), mailer=app(3)))
        assert await alarms(world) == []


# Followed images.


async def deploy_tag(world, text, **options):
    """Deploy as the client does, with the tag's present digest. No poll follows yet."""
    stack = world.servers.stack_of(text)
    for spec in stack.services:
        spec.task.container.image += f"@{world.servers.image.digest}"
    await world.submit("ApplyStack", DeployInput(spec=stack), **options)
    await asyncio.sleep(60)


async def move_tag(world, version):
    world.servers.push_image(version)
    await asyncio.sleep(POLLS)


@pytest.mark.parametrize("roll_back", [roll_back_stack, roll_back_service])
@on_virtual_time
async def test_no_poll_deploys_a_digest_that_a_user_has_rolled_back_until_a_user_does(roll_back):
    async with shop() as world:
        await deploy_tag(world, file(web=app(1, FOLLOWS)))
        world.servers.push_image("2")
        await deploy_tag(world, file(web=app(1, FOLLOWS)))
        assert "skips" not in dict(release_facts(world.service("shop_web")))
        await roll_back(world)
        assert image(world) == "1"
        await move_tag(world, "3")
        await move_tag(world, "2")
        assert image(world) == "3"
        skipped, _, command = dict(release_facts(world.service("shop_web")))["skips"].partition("; to deploy it: ")
        assert skipped == digest("2")
        await set_image(world, shlex.split(command)[-2])
        assert image(world) == "2"
        await move_tag(world, "1")
        await move_tag(world, "2")
        assert image(world) == "2"


@pytest.mark.parametrize(("deploy", "options"), [(ROLLS_BACK, {}), ({}, {"on_failure": ON_FAILURE_ROLLBACK})])
@on_virtual_time
async def test_no_poll_deploys_a_digest_that_an_automatic_rollback_has_left(deploy, options):
    async with shop() as world:
        await deploy_tag(world, file(web=app(1, FOLLOWS, deploy=deploy)))
        world.servers.push_image("bad")
        await deploy_tag(world, file(web=app(1, FOLLOWS, deploy=deploy)), **options)
        tasks = world.task_ids("web")
        await asyncio.sleep(POLLS)
        assert (image(world), world.task_ids("web")) == ("1", tasks)


@on_virtual_time
async def test_no_poll_deploys_either_digest_after_two_steps_back():
    async with shop() as world:
        await deploy_tag(world, file(web=app(1, FOLLOWS)))
        await move_tag(world, "2")
        await move_tag(world, "3")
        await roll_back_service(world)
        await roll_back_service(world, to=1)
        assert image(world) == "1"
        await move_tag(world, "2")
        assert image(world) == "1"


@on_virtual_time
async def test_a_rollback_that_undoes_a_rollback_rejects_no_digest():
    async with shop() as world:
        await deploy_tag(world, file(web=app(1, FOLLOWS)))
        await move_tag(world, "2")
        await roll_back_service(world)
        await roll_back_service(world)
        assert image(world) == "2"
        await move_tag(world, "1")
        assert image(world) == "1"


@on_virtual_time
async def test_the_rollback_of_a_variable_rejects_no_digest():
    async with shop() as world:
        await deploy_tag(world, file(web=app(1, FOLLOWS)))
        await deploy_tag(world, file(web=app(2, FOLLOWS)))
        assert not [finding for finding in await roll_back_stack(world) if "takes back" in finding]
        await move_tag(world, "2")
        await move_tag(world, "1")
        assert image(world) == "1"


@on_virtual_time
async def test_the_undoing_of_drift_rejects_no_digest():
    async with shop() as world:
        await world.follow(file(web=app(1, FOLLOWS)), undo_drift=True)
        await set_image(world, f"app:next@{digest('2')}")
        assert image(world) == "1"
        await move_tag(world, "2")
        assert image(world) == "2"


@pytest.mark.parametrize(("then", "state"), [("a poll", "synced"), ("a user", "synced"), ("nobody", "rolled back")])
@on_virtual_time
async def test_the_rollback_of_a_followed_image_ends_with_another_digest(then, state):
    async with shop() as world:
        await world.follow(file(web=app(1, FOLLOWS)), undo_drift=True)
        await move_tag(world, "2")
        await move_tag(world, "3")
        await roll_back_service(world)
        if then == "a poll":
            await move_tag(world, "4")
        elif then == "a user":
            await set_image(world, f"app:1@{digest('3')}")
        assert world.state == (state, "c1")
        assert world.container().image.endswith(digest({"a poll": "4", "a user": "3", "nobody": "2"}[then]))


@on_virtual_time
async def test_a_poll_does_not_end_the_rollback_to_another_tag():
    async with shop() as world:
        await world.follow(file(web=app(1, FOLLOWS)), undo_drift=True)
        await world.push(file(web=app(1, FOLLOWS, image="app:2")))
        await roll_back_service(world)
        await move_tag(world, "3")
        assert (world.state, world.container().image) == (("rolled back", "c2"), f"app:1@{digest('3')}")


@pytest.mark.parametrize(("make", "severity"), [(app, Severity.NOTE), (db, Severity.WARNING)])
@on_virtual_time
async def test_a_stack_rollback_and_its_plan_name_the_polled_image_that_it_takes_back(make, severity):
    async with shop() as world:
        await deploy_tag(world, file(web=make(1, flota=FOLLOWS)))
        await move_tag(world, "2")
        # A pipeline deploys the image that the poll has taken first, and a later image fails.
        await deploy_tag(world, file(web=make(2, flota=FOLLOWS)))
        await move_tag(world, "bad")
        with world.operations.begin(caller_of(Owner())) as op:
            named, planned = (await make_plan(world.store, op, "shop", DeployInput(revision=1))).warnings
        assert f"to app:1@{digest('1')}" in named
        assert (planned.service, planned.severity) == ("shop_web", severity)
        assert f"takes back app:1@{digest('2')}" in planned
        for _ in range(2):
            assert planned in await roll_back_stack(world)
            assert image(world) == "1"
            await set_image(world, shlex.split(planned.remedy)[-2])


@on_virtual_time
async def test_a_stack_rollback_does_not_take_a_deployed_image_for_a_polled_one():
    async with shop() as world:
        await deploy_tag(world, file(web=db(1, flota=FOLLOWS)))
        world.servers.push_image("2")
        await deploy_tag(world, file(web=db(1, flota=FOLLOWS)))
        assert not [finding for finding in await roll_back_stack(world) if "takes back" in finding]
        assert image(world) == "1"


# Sources that cannot be read.


@pytest.mark.parametrize(
    ("error", "cause", "fix"),
    [
        (GitError("it has no branch main"), "repository: it has no branch", "make the repository readable"),
        (OSError(errno.ENOSPC, "No space left on device"), "a disk is full", "flota system df -v"),
        (GitError("401", SOURCE_FAULT_GIT_CREDENTIALS), "the git server denies access", "--git-secret"),
    ],
)
@on_virtual_time
async def test_an_unreadable_repository_has_its_own_remedy_and_polling_resumes_without_a_sync(error, cause, fix):
    async def fail(*arguments):
        raise error

    async with shop() as world:
        await world.follow(file(web=app(1)))
        world.servers.head = fail
        await world.push(file(web=app(2)))
        (problem,) = await alarms(world)
        assert (cause in problem.text, fix in problem.fix, "sync" in problem.fix) == (True, True, False)
        del world.servers.head
        await asyncio.sleep(POLLS)
        assert (world.specs(), await alarms(world)) == ({"web": "2"}, [])


@on_virtual_time
async def test_a_refused_registry_login_has_its_own_remedy():
    async with shop() as world:
        await world.follow(file(web=app(1, FOLLOWS)))
        world.servers.image = PermissionDenied("the token has expired")
        await world.push(file(web=app(1, FOLLOWS), api=app(1)))
        await asyncio.sleep(POLLS)
        fixes = {problem.name: problem.fix for problem in await alarms(world, "source-unreadable")}
        assert fixes["shop"].endswith("--registry-secret")
        assert fixes["shop_web"].endswith("flota service update --with-registry-auth shop_web")


# Waiting.


async def listed(world, name):
    """The service's REPLICAS in `service ls`."""
    service = world.service(f"shop_{name}")
    control = MagicMock(_fresh=AsyncMock(return_value=world.store), _clock=world.clock)
    answer = await Services.ListServiceStatuses(control, ListServiceStatusesRequest(service_ids=[service.id]), None)
    return replicas(service, answer.statuses[0])


def migrating(version, migration=None, dump_after=AFTER_MIGRATION):
    dump = app(version, {"schedule": "*/5 * * * *"}, deploy={"mode": "replicated-job"}, depends_on=dump_after)
    return file(migrate=job(migration or version), web=app(version, depends_on=AFTER_MIGRATION), dump=dump)


@on_virtual_time
async def test_a_job_that_keeps_a_stack_from_its_commits_is_a_problem_after_an_hour():
    async with shop() as world:
        await world.follow(migrating(1))
        world.command_lasts = 4500
        await world.push(migrating(2))
        world.command_lasts = 30
        await asyncio.sleep(3200)
        assert (running(world, "migrate"), await alarms(world)) == (["2"], [])
        assert await listed(world, "dump") == "0/0 (running)", "the job that it waits for has not failed"
        await asyncio.sleep(400)
        (problem,) = await alarms(world, "deploy-stalled")
        assert "it waits for job shop_migrate" in problem.text
        assert problem.fix.endswith(f"flota task kill {world.task_ids('migrate').pop()}")
        await asyncio.sleep(1200)
        assert (world.state, await alarms(world)) == (("synced", "c2"), [])


@on_virtual_time
async def test_the_hour_of_a_job_with_many_short_tasks_counts_from_its_start():
    batch = app(2, {"max_concurrent": 1}, deploy={"mode": "replicated-job", "replicas": 20})
    async with shop() as world:
        await world.follow(file(web=app(1)))
        world.command_lasts = 400
        await world.push(file(web=app(1), batch=batch))
        await asyncio.sleep(3600)
        assert [problem.code for problem in await alarms(world)] == ["deploy-stalled"]


@pytest.mark.parametrize("stack", ["followed", "suspended", "not followed"])
@on_virtual_time
async def test_a_long_job_of_a_deploy_by_hand_is_a_problem_only_if_it_blocks_commits(stack):
    async with shop() as world:
        if stack != "not followed":
            await world.follow(file(batch=job(1)))
            await world.do(git_sync.suspend, "shop", stack == "suspended")
        world.command_lasts = 3 * 3600
        await world.deploy(file(batch=job(2)), wait=3700)
        assert [problem.code for problem in await alarms(world)] == ["deploy-stalled"] * (stack == "followed")


@pytest.mark.parametrize("dump_after", [AFTER_MIGRATION, ["web"]], ids=["directly", "through a service"])
@on_virtual_time
async def test_a_scheduled_run_that_waits_for_a_failed_job_is_reported_with_that_failure(dump_after):
    async with shop() as world:
        await world.deploy(migrating(1, "bad", dump_after), wait=400, detach=True)
        problems = {problem.name: problem for problem in await alarms(world, "job-failed")}
        assert problems["shop_dump"].cause == problems["shop_migrate"].id
        assert problems["shop_dump"].text.endswith(problems["shop_migrate"].text)
        assert await listed(world, "dump") == "0/0 (waiting)"
        await world.deploy(migrating(2, dump_after=dump_after), wait=400)
        assert await alarms(world) == []
        await until(lambda: running(world, "dump"))
        assert await listed(world, "dump") == "1/1 (running)"


@pytest.mark.parametrize("lasts", [3000, 4500])
@on_virtual_time
async def test_a_release_command_that_keeps_a_stack_from_its_commits_is_a_problem_after_an_hour(lasts):
    migrates = {"release_command": "true", "release_timeout": "24h"}
    async with shop() as world:
        await world.follow(file(web=app(1, migrates)))
        world.command_lasts = lasts
        await world.push(file(web=app(2, migrates)))
        await asyncio.sleep(3600)
        texts = [problem.text for problem in await alarms(world)]
        assert ["it waits for the release command of shop_web" in text for text in texts] == [True] * (lasts > 3600)
        await asyncio.sleep(1200)
        assert (world.state, await alarms(world)) == (("synced", "c2"), [])
