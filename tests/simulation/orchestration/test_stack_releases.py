"""The order, verdict and rollback of a stack's release, on virtual time. See docs/reference/stack-releases.md."""

import asyncio
import copy

import pytest

from flota.manager.controllers.stacks import members, release
from flota.manager.operations.services import services, sleep, update_controls
from flota.manager.operations.services.statuses import status_of
from flota.manager.operations.swarm import git_sync
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.services.replicas import tasks_to_run
from flota.specs.stacks.stack_releases import shown, summary
from flota.specs.task_states import is_release
from flota.stacks import plan
from flota.v1.stack_pb2 import ON_FAILURE_HOLD, ON_FAILURE_ROLLBACK, DeployInput
from flota.v1.types_pb2 import TaskState
from tests.simulation.orchestration.followed import digest, followed
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.orchestration.shop import (
    QUIET_SLEEPER,
    ROLLS_BACK,
    Shop,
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

QUIET_CANARY = {"routes": ["web.test"], "canary": "10%:1m"}
NOWHERE = {"placement": {"constraints": ["node.id==none"]}}


def cron(version):
    return app(version, {"schedule": "0 3 * * *"}, deploy={"mode": "replicated-job"})


def migrating(version, command="true", **web):
    return file(
        worker=app(version),
        api=app(version),
        web=app(version, {"release_command": command}, depends_on=["api"], **web),
        admin=app(version, {"release_command": "true"}),
        report=app(version, {"release_command": "true"}, depends_on=["admin"]),
        nightly=cron(version),
    )


@pytest.mark.parametrize("options", [{}, {"detach": True}, {"on_failure": ON_FAILURE_ROLLBACK}])
@pytest.mark.parametrize("web", [{}, {"deploy": ROLLS_BACK}])
@on_virtual_time
async def test_a_failed_release_command_gives_no_service_the_new_version(options, web):
    async with shop() as world:
        await world.deploy(migrating(1, **web))
        await world.deploy(migrating(2, "false", **web), **options)
        assert world.outcome == ("rolled back" if web or "on_failure" in options else "held")
        assert (world.ran("2"), world.specs()["nightly"]) == (set(), "1")
        await world.deploy(migrating(3, **web))
        assert (world.outcome, set(world.specs().values()), world.ran("2")) == ("completed", {"3"}, set())


@on_virtual_time
async def test_services_that_share_a_volume_wait_for_the_release_command():
    async with shop() as world:
        await world.deploy(file(web=db(1, flota={"release_command": "true"}), worker=db(1), old=db(1)))
        await world.deploy(file(web=db(2, flota={"release_command": "false"}), worker=db(2)), prune=True)
        assert (world.outcome, world.specs()) == ("held", {"web": "2", "worker": "1", "old": "1"})


@on_virtual_time
async def test_a_dependency_with_a_volume_waits_for_the_command_if_it_gets_the_same_image():
    def text(version, command):
        web = app(version, {"release_command": command}, image=f"app:{version}", depends_on=["db", "worker"])
        return file(db=db(version, image=f"db:{version}"), worker=db(version, image=f"app:{version}"), web=web)

    async with shop() as world:
        await world.deploy(text(1, "true"))
        await world.deploy(text(2, "false"))
        assert (world.outcome, world.ran("2")) == ("held", {"db"})


@on_virtual_time
async def test_a_prerequisite_of_one_command_waits_for_the_command_that_it_depends_on():
    def text(version, command):
        admin = app(version, {"release_command": "true"}, depends_on=["store"])
        return file(web=app(version, {"release_command": command}), store=db(version, depends_on=["web"]), admin=admin)

    async with shop() as world:
        await world.deploy(text(1, "true"))
        await world.deploy(text(2, "false"))
        assert (world.outcome, world.specs()["store"]) == ("held", "1")
        await world.deploy(text(3, "true"))
        assert (world.outcome, world.ran("3")) == ("completed", {"web", "store", "admin"})


@pytest.mark.parametrize("command", ["true", "false"])
@pytest.mark.parametrize("detach", [False, True])
@on_virtual_time
async def test_a_new_service_between_two_release_commands_starts_after_the_first(command, detach):
    runs = {"release_command": "true"}
    async with shop() as world:
        await world.deploy(file(web=app(1, runs), admin=app(1, runs)))
        new = {"api": app(2, depends_on=["web"]), "admin": app(2, runs, depends_on=["api"])}
        await world.deploy(file(web=app(2, {"release_command": command}), **new), detach=detach)
        assert world.ran("2") == ({"web", "api", "admin"} if command == "true" else set())


@on_virtual_time
async def test_a_deploy_with_a_release_command_repairs_a_dependency_that_is_down():
    def text(version):
        return file(cache=app(version), web=app(version, {"release_command": "true"}, depends_on=["cache"]))

    async with shop() as world:
        await world.follow(text(1))
        await world.edit('task { placement { constraints: "node.id==none" } }', "shop_cache")
        await world.deploy(text(2))
        assert (world.outcome, world.ran("2")) == ("completed", {"cache", "web"})


@pytest.mark.parametrize("seed", seeds(2))
@on_virtual_time
async def test_new_leaders_continue_a_release_and_its_rollback(seed):
    async with shop(seed) as world:
        await world.deploy(migrating(1))
        for version, outcome in (("2", "completed"), ("bad", "rolled back")):
            await world.deploy(migrating(version), wait=0, on_failure=ON_FAILURE_ROLLBACK)
            for _ in range(25):
                await asyncio.sleep(world.rng.uniform(0, 8))
                await world.change_leader()
            await asyncio.sleep(200)
            assert (world.outcome, set(world.specs().values())) == (outcome, {"2"})
        assert len(set(world.commands.values())) == len(world.commands) == 9, "each command ran once"


@on_virtual_time
async def test_a_retried_release_command_continues_the_release_and_keeps_manual_changes():
    async with shop() as world:
        world.command_lasts = 1
        await world.deploy(migrating(1))
        world.command_lasts = 1000
        await world.deploy(migrating(2), wait=400)
        assert world.outcome == "held"
        await world.edit("stopped: true", "shop_worker")
        world.command_lasts = 1
        await world.do(release.promote, "shop")
        await asyncio.sleep(200)
        assert (world.outcome, set(world.specs().values())) == ("completed", {"2"})
        assert "worker" not in world.ran("2")


@on_virtual_time
async def test_a_stopped_service_holds_the_release_until_its_command_has_run():
    async with shop() as world:
        await world.follow(file(web=app(1, {"release_command": "true"}), worker=app(1)))
        await world.edit("stopped: true", "shop_web")
        await world.push(file(web=app(2, {"release_command": "true"}), worker=app(2)))
        assert (world.state[0], world.ran("2")) == ("held", set())
        with pytest.raises(FailedPrecondition, match="is stopped"):
            await world.do(release.promote, "shop")
        await world.edit("", "shop_web", clear="stopped")
        await asyncio.sleep(200)
        assert (world.state, world.ran("2")) == (("synced", "c2"), {"web", "worker"})


@on_virtual_time
async def test_a_later_commit_waits_for_the_command_of_a_stopped_service():
    async with shop() as world:
        await world.follow(file(web=app(1, {"release_command": "true"}), worker=app(1)))
        await world.edit("stopped: true", "shop_web")
        await world.push(file(web=app(2, {"release_command": "true"}), worker=app(1)))
        await world.push(file(web=app(2, {"release_command": "true"}), worker=app(2)))
        assert (world.state[0], world.ran("2")) == ("held", set())
        await world.edit("", "shop_web", clear="stopped")
        await asyncio.sleep(200)
        assert (world.state, world.ran("2")) == (("synced", "c3"), {"web", "worker"})


@on_virtual_time
async def test_a_dependency_that_rolled_back_is_not_satisfied():
    async with shop() as world:
        await world.deploy(file(api=app(1, deploy=ROLLS_BACK), web=app(1, depends_on=["api"])))
        text = file(api=app("bad", deploy=ROLLS_BACK), web=app(2, depends_on=["api"]))
        await world.deploy(text, detach=True, on_failure=ON_FAILURE_HOLD)
        assert (world.outcome, world.specs(), world.ran("2")) == ("failed", {"api": "1", "web": "1"}, set())


@pytest.mark.parametrize(("failing", "way_on"), [("migrate", "sync"), ("web", "promote")])
@on_virtual_time
async def test_a_held_commit_names_the_command_that_tries_again(failing, way_on):
    def version(migrate, web):
        after = {"migrate": {"condition": "service_completed_successfully"}}
        return file(migrate=job(migrate), web=app(web, depends_on=after))

    async with shop() as world:
        await world.follow(version(1, 1), holds_failures=True)
        await world.push(version(**{"migrate": 2, "web": 2, failing: "bad"}))
        [problem] = await found(world.store, world.clock.now(), "release-held")
        assert problem.commands.lines == [f"flota stack {way_on} shop", "flota stack abort shop"]


@on_virtual_time
async def test_a_held_first_commit_offers_no_abort():
    async with shop() as world:
        await world.follow(file(web=app("bad")), holds_failures=True)
        [problem] = await found(world.store, world.clock.now(), "release-held")
        assert ("no earlier version to go back to" in problem.fix, problem.commands.lines) == (True, [])


@on_virtual_time
async def test_a_failed_job_is_not_run_again_and_its_dependents_keep_their_version():
    after = {"migrate": {"condition": "service_completed_successfully"}}
    async with shop() as world:
        await world.follow(file(migrate=job(1), web=app(1, depends_on=after)))
        await world.push(file(migrate=job("bad"), web=app(2, depends_on=after)))
        assert sorted(world.replicas.values()) == [("migrate", "1"), ("migrate", "bad"), ("web", "1")]
        assert "shop_migrate (a rollback would run the job again)" in world.status.failure
        await world.push(file(migrate=job(3), web=app(3, depends_on=after)))
        assert world.state == ("synced", "c3")


@pytest.mark.parametrize("ending", ["promote", "service promote", "abort", "service abort", "revert"])
@on_virtual_time
async def test_a_canary_with_too_few_requests_holds_the_release(ending):
    def text(version):
        return file(web=app(version, QUIET_CANARY), worker=app(version), nightly=cron(version))

    async with shop() as world:
        await world.follow(text(1))
        await world.push(text(2))
        await asyncio.sleep(2000)
        assert (world.state[0], world.ran("2"), world.specs()["nightly"]) == ("held", set(), "1")
        (problem,) = await found(world.store, world.clock.now(), "release-held")
        assert "flota stack promote shop" in problem.fix
        match ending:
            case "promote" | "abort":
                await world.do(getattr(release, ending), "shop")
            case "service promote":
                await world.do(update_controls.promote_update, "shop_web", False)
            case "service abort":
                await world.do(services.roll_back_service, "shop_web")
            case "revert":
                world.servers.push(text(1))
        await asyncio.sleep(200)
        version = "2" if "promote" in ending else "1"
        assert (world.state[0], set(world.specs().values())) == ("failed" if "abort" in ending else "synced", {version})
        assert world.ran("2") == ({"web", "worker"} if version == "2" else set())


@on_virtual_time
async def test_a_service_that_waits_for_a_superseded_release_is_a_problem():
    def text(version, other):
        return file(web=app(version, {"release_command": "true"}), front=app(version, QUIET_CANARY), other=app(other))

    async with shop() as world:
        await world.follow(text(1, 1))
        await world.deploy(text(2, 1))
        assert await found(world.store, world.clock.now(), "update-stalled") == []
        await world.push(text(1, 3))
        assert len(await found(world.store, world.clock.now(), "update-stalled")) == 1
        await world.do(update_controls.promote_update, "shop_web", False)
        await asyncio.sleep(100)
        assert (await found(world.store, world.clock.now(), "update-stalled"), world.ran("2")) == ([], {"web"})


@on_virtual_time
async def test_a_newer_commit_waits_for_a_release_command_but_not_for_a_stuck_release():
    def text(version, **worker):
        return file(web=app(version, {"release_command": "true"}), worker=app(version, **worker))

    async with shop() as world:
        await world.follow(text(1), every={"seconds": 5})
        world.command_lasts = 250
        await world.push(text(2, deploy=NOWHERE))
        world.servers.push(text(3))
        await asyncio.sleep(40)
        assert (world.outcome, world.specs()["web"]) == ("command", "2")
        world.command_lasts = 1
        await asyncio.sleep(150)
        assert world.state == ("synced", "c3")


@on_virtual_time
async def test_a_superseded_release_is_rolled_back_with_the_one_that_fails():
    async with shop() as world:
        await world.follow(file(web=app(1), worker=app(1), db=db(1)))
        await world.push(file(web=app(2), worker=app(2, deploy=NOWHERE), db=db(2)))
        await world.edit("replicated { replicas: 3 }", "shop_web")
        await world.push(file(web=app(2), worker=app("bad"), db=db(2)))
        assert (world.state, world.specs()) == (("failed", "c1"), {"web": "1", "worker": "1", "db": "2"})
        assert len(world.task_ids("web")) == 3


@on_virtual_time
async def test_a_pruned_service_is_restored_with_its_last_completed_version():
    async with shop() as world:
        await world.follow(file(old=app(1), web=app(1)), prune=True)
        await world.push(file(old=app(2), web=app(2, deploy=NOWHERE)))
        await world.push(file(web=app("bad")))
        assert (world.outcome, world.specs()) == ("rolled back", {"old": "1", "web": "1"})


@on_virtual_time
async def test_a_revert_is_synced_only_when_the_rollback_has_replaced_all_replicas():
    def text(version, last):
        slowly = {"replicas": 3, "rollback_config": {"delay": "100s"}}
        return file(web=app(version, deploy=slowly), last=app(last, depends_on=["web"]))

    async with shop() as world:
        await world.follow(text(1, 1), every={"seconds": 5})
        world.servers.push(text(2, "bad"))
        await until(lambda: world.outcome == "rolling back")
        world.servers.push(text(1, 1))
        await until(lambda: world.state == ("synced", "c3"))
        assert {version_of(task.spec) for task in world.running()} == {"1"}


@on_virtual_time
async def test_a_force_push_to_a_failed_commit_supersedes_a_held_release():
    async with shop() as world:
        await world.follow(file(web=app(1, QUIET_CANARY), worker=app(1)))
        failed = await world.push(file(web=app(1, QUIET_CANARY), worker=app("bad")))
        await world.push(file(web=app(3, QUIET_CANARY), worker=app(1)))
        assert world.state[0] == "held"
        world.servers.branch = failed
        await asyncio.sleep(400)
        assert (world.state, world.specs()) == (("failed", "c1"), {"web": "1", "worker": "1"})


@on_virtual_time
async def test_a_new_scheduled_job_is_created_when_the_release_completes():
    async with shop() as world:
        await world.deploy(file(web=app(1)))
        await world.deploy(file(web=app("bad"), nightly=cron(2)))
        assert (world.outcome, world.specs()) == ("held", {"web": "bad"})
        await world.deploy(file(web=app(3), nightly=cron(3)))
        assert (world.outcome, world.specs()) == ("completed", {"web": "3", "nightly": "3"})


@on_virtual_time
async def test_a_revert_whose_release_command_fails_leaves_no_paused_update():
    def text(version):
        return file(web=app(version, {"release_command": "true", **QUIET_CANARY}))

    async with shop() as world:
        await world.follow(text(1))
        await world.push(text(2))
        world.command_lasts = 1000
        await world.push(text(1))
        await asyncio.sleep(400)
        assert (world.outcome, world.service("shop_web").gate.stage, world.ran("2")) == ("rolled back", 0, set())


@on_virtual_time
async def test_a_rollback_skips_a_database_unless_its_own_update_failed():
    async with shop() as world:
        await world.follow(file(db=db(1), api=app(1), web=app(1, depends_on=["db", "api"])))
        await world.push(file(db=db("bad"), api=app(1), web=app(1, depends_on=["db", "api"])))
        assert world.specs()["db"] == "1"
        await world.push(file(db=db(2), api=app(2), web=app("bad", depends_on=["db", "api"])))
        assert world.specs() == {"db": "2", "api": "1", "web": "1"}
        assert "mix of versions; not rolled back: shop_db (its new version has written" in world.status.failure


async def scale(world, name, replicas):
    spec = copy.deepcopy(world.service(name).spec)
    spec.replicated.replicas = replicas
    await world.do(services.update_service, name, spec)
    await asyncio.sleep(30)


@on_virtual_time
async def test_a_rollback_skips_a_database_that_was_scaled_to_zero_after_its_update():
    async with shop() as world:
        await world.deploy(file(db=db(1), web=app(1, depends_on=["db"])))
        await world.deploy(file(db=db(2), web=app("bad", depends_on=["db"])))
        await scale(world, "shop_db", 0)
        await world.do(release.abort, "shop")
        await asyncio.sleep(100)
        assert world.specs() == {"db": "2", "web": "1"}


@on_virtual_time
async def test_mixed_versions_are_reported_even_after_repeated_scaling():
    async with shop() as world:
        await world.deploy(file(db=db(1), web=app(1, depends_on=["db"])))
        await world.deploy(file(db=db(2), web=app("bad", depends_on=["db"])), on_failure=ON_FAILURE_ROLLBACK)
        for replicas in (2, 1) * 6:
            await scale(world, "shop_db", replicas)
        assert "not rolled back: shop_db" in summary(members.as_of_now(world.store, world.release))
        await world.edit('task { container { env: "FIXED=1" } }', "shop_db")
        assert "not rolled back" not in summary(members.as_of_now(world.store, world.release))


@on_virtual_time
async def test_a_rollback_restores_a_pruned_service_but_not_onto_a_converted_volume():
    async with shop() as world:
        await world.deploy(file(old=app(1, {"release_command": "true"}), db=db(1)))
        text = file(new=app("bad", depends_on=["db2"]), db2=db(2))
        await world.deploy(text, prune=True, on_failure=ON_FAILURE_ROLLBACK)
        assert (world.outcome, world.specs(), len(world.commands)) == ("rolled back", {"old": "1", "db2": "2"}, 1)
        assert "shop_db (it was removed, and shop_db2 has written to its volume)" in summary(world.release)


@on_virtual_time
async def test_mixed_versions_are_reported_until_a_release_completes():
    async with shop() as world:
        for database, web, is_mixed in ((1, 1, False), (2, "bad", True), (2, "bad too", True), (2, 2, False)):
            await world.deploy(file(db=db(database), web=app(web, depends_on=["db"])), on_failure=ON_FAILURE_ROLLBACK)
            assert ("not rolled back: shop_db" in summary(world.release), world.specs()["db"]) == (
                is_mixed,
                str(database),
            )


@on_virtual_time
async def test_an_already_unhealthy_service_does_not_fail_a_release():
    async with shop() as world:
        await world.deploy(file(web=app(1), importer=app("bad")), detach=True)
        await world.deploy(file(web=app(2), importer=app("bad")), on_failure=ON_FAILURE_ROLLBACK)
        assert (world.outcome, world.specs()["web"]) == ("completed", "2")


@on_virtual_time
async def test_a_failed_commit_is_held_on_request():
    async with shop() as world:
        await world.follow(file(web=app(1), worker=app(1)), holds_failures=True)
        await world.push(file(web=app(2), worker=app("bad")))
        await world.push("services: 7")
        assert (world.state[0], world.specs()) == ("held", {"web": "2", "worker": "bad"})
        await world.do(release.abort, "shop")
        await asyncio.sleep(100)
        assert (world.state, world.specs()) == (("failed", "c1"), {"web": "1", "worker": "1"})


@on_virtual_time
async def test_a_followed_digest_reaches_other_services_only_after_the_release_command():
    def digests():
        return {task.spec.container.image.partition("@")[2] for task in world.running()}

    follows = {"follow_image": True}
    async with shop() as world:
        await world.follow(file(api=app(1, follows), web=app(1, {"release_command": "true", **follows})))
        world.command_lasts = 1000
        world.servers.push_image("2")
        await asyncio.sleep(1200)
        assert digests() == {digest("1")}
        assert sum("waits until service shop_web" in one.text for one in world.service("shop_api").decisions) == 1
        world.command_lasts, polls = 1, world.servers.asked
        world.servers.push_image("3")
        await until(lambda: world.servers.asked > polls)
        await asyncio.sleep(100)
        assert (digests(), world.servers.asked) == ({digest("3")}, polls + 1)


@pytest.mark.parametrize("fix", ["commit", "image"])
@on_virtual_time
async def test_a_failed_rollback_is_a_problem_and_blocks_nothing(fix):
    follows = {"follow_image": True}
    async with shop() as world:
        await world.follow(file(web=app(1, follows)))
        world.broken.add("1")
        await world.push(file(web=app("bad", follows)))
        assert len(await found(world.store, world.clock.now(), "rollback-failed")) == 1
        if fix == "commit":
            await world.push(file(web=app(3, follows)))
            assert (world.state, await found(world.store, world.clock.now(), "rollback-failed")) == (
                ("synced", "c3"),
                [],
            )
        else:
            world.broken.clear()
            world.servers.push_image("2")
            await asyncio.sleep(400)
            assert world.container().image == f"app:1@{digest('2')}"


@on_virtual_time
async def test_a_revert_after_a_failed_rollback_is_synced_only_if_the_service_runs():
    async with shop() as world:
        await world.follow(file(web=app(1)))
        world.broken.add("1")
        await world.push(file(web=app("bad")))
        await world.push(file(web=app(1)))
        assert (world.state[0], world.outcome) == ("failed", "rollback failed")
        world.broken.clear()
        await world.push(file(web=app(1), other=app(1)))
        assert (world.state, len(world.task_ids("web"))) == (("synced", "c4"), 1)


@pytest.mark.parametrize("retry", ["promote", "commit"])
@on_virtual_time
async def test_a_service_that_falls_asleep_in_a_held_release_wakes_to_retry_its_command(retry):
    def text(version, command, worker):
        return file(web=app(version, QUIET_SLEEPER | {"release_command": command}), worker=app(worker))

    async with shop() as world:
        await world.follow(text(1, "true", 1), holds_failures=True)
        await world.push(text(2, "false", 2))
        await world.store.update(lambda tx: sleep.put_to_sleep(tx, [world.service("shop_web").id], world.clock.now()))
        assert world.service("shop_web").HasField("asleep_since")
        if retry == "promote":
            await world.do(release.promote, "shop")
        else:
            world.servers.push(text(2, "false", 3))
        await until(lambda: list(world.commands.values()).count(("web", "2")) == 2, 200)


@on_virtual_time
async def test_a_detached_deploy_that_was_rolled_back_is_listed_until_the_next_deploy():
    async with shop() as world:
        await world.deploy(file(web=app(1)), wait=60)
        await world.deploy(file(web=app("bad")), wait=100, detach=True, on_failure=ON_FAILURE_ROLLBACK)
        state, note = shown(world.release)
        assert (state, "shop_web does not converge" in note) == ("rolled back", True)
        await world.deploy(file(web=app(2)), wait=60, detach=True)
        assert shown(world.release) == ("", "")


@on_virtual_time
async def test_a_new_service_gets_the_digest_whose_release_command_has_run():
    web = app(1, {"release_command": "true"})
    async with shop() as world:
        await world.follow(file(web=web))
        world.servers.push_image("2")
        await world.push(file(web=web, worker=app(1)))
        assert (world.state, world.container("worker").image) == (("synced", "c2"), f"app:1@{digest('1')}")


AFTER_MIGRATION = {"migrate": {"condition": "service_completed_successfully"}}
MIGRATIONS = {
    "one-shot": {},
    "no restart": {"restart": "no", "deploy": ROLLS_BACK},
    "job": {"deploy": job(1)["deploy"]},
    "release command": None,
}
each_migration = pytest.mark.parametrize("kind", MIGRATIONS)


class Migrating(Shop):
    """Records the versions of the migrations that have run to their end. They fail while the database is `locked`."""

    def __post_init__(self):
        super().__post_init__()
        self.ended, self.locked = [], False

    def _migrates(self, task):
        return is_release(task) or task.service_annotations.name == "shop_migrate"

    def lifetime(self, task_id):
        if self._migrates(task := self.store.tasks.get(task_id)):
            return task.running_since.seconds + self.command_lasts - self.clock.now()
        return super().lifetime(task_id)

    def end_of(self, task_id):
        if not self._migrates(task := self.store.tasks.get(task_id)):
            return super().end_of(task_id)
        self.ended.append(version_of(task.spec))
        return TaskState.TASK_STATE_FAILED if self.locked else TaskState.TASK_STATE_COMPLETE

    @property
    def web(self):
        return [version_of(task.spec) for task in self.running() if task.service_annotations.name == "shop_web"]


def migrated(kind, version):
    if MIGRATIONS[kind] is None:
        return file(web=app(version, {"release_command": "migrate"}))
    return file(migrate=app(version, **MIGRATIONS[kind]), web=app(version, depends_on=AFTER_MIGRATION))


@each_migration
@on_virtual_time
async def test_a_migration_runs_once_per_change_and_sync_retries_a_failed_one(kind):
    async with followed(1, Migrating) as world:
        await world.follow(migrated(kind, 1))
        world.locked = True
        await world.push(migrated(kind, 2))
        assert (world.state[0], world.web) == ("failed", ["1"])
        world.locked = False
        for _ in range(2):
            await world.do(git_sync.sync, "shop")
            await asyncio.sleep(200)
            assert (world.state[0], world.web, world.ended) == ("synced", ["2"], ["1", "2", "2"])
        assert not world.status.drift


@each_migration
@pytest.mark.parametrize("prunes", [False, True])
@on_virtual_time
async def test_a_newer_release_lets_a_running_migration_finish(kind, prunes):
    async with followed(1, Migrating) as world:
        await world.deploy(migrated(kind, 1))
        world.command_lasts = 100
        await world.deploy(migrated(kind, 2), wait=10, detach=True)
        await world.deploy(file(other=app(3)) if prunes else migrated(kind, 3), wait=30, prune=True)
        assert world.outcome == "command"
        await world.change_leader()
        await asyncio.sleep(300)
        assert (world.outcome, world.ended) == ("completed", ["1", "2"] if prunes else ["1", "2", "3"])
        assert set(world.specs().values()) == {"3"}


@each_migration
@pytest.mark.parametrize("last", ["good", "web fails", "migration fails", "pruned"])
@on_virtual_time
async def test_no_rollback_runs_a_migration_again(kind, last):
    async with followed(1, Migrating) as world:
        for version in (1, 2):
            await world.deploy(migrated(kind, version))
        world.locked, world.broken = last == "migration fails", {"3"} if last == "web fails" else set()
        text = file(other=app(3)) if last == "pruned" else migrated(kind, 3)
        await world.deploy(text, prune=True, on_failure=ON_FAILURE_ROLLBACK)
        await world.submit("RollbackStack", DeployInput(revision=1))
        await asyncio.sleep(200)
        assert (world.outcome, world.web) == ("completed", ["1"])
        assert world.ended == (["1", "2"] if last == "pruned" else ["1", "2", "3"])
        world.locked = True
        await world.deploy(migrated(kind, 4), detach=True)
        assert (world.web, world.ended[-1]) == (["1"], "4")


@pytest.mark.parametrize("has_failed", [False, True])
@on_virtual_time
async def test_a_one_shot_service_of_an_earlier_release_becomes_a_job_with_its_next_run(monkeypatch, has_failed):
    async with followed(1, Migrating) as world:
        with monkeypatch.context() as earlier:
            earlier.setattr(plan, "as_job", lambda spec: spec)
            world.locked = has_failed
            await world.follow(migrated("no restart", 1))
        world.locked = False
        await world.do(git_sync.sync, "shop")
        await asyncio.sleep(200)
        service = world.service("shop_migrate")
        status = status_of(service, world.tasks(service.id), world.store.nodes.get, world.clock.now())
        assert (world.web, status.completed_tasks, tasks_to_run(service, status)) == (["1"], 1, 0)
        await world.push(migrated("no restart", 2))
        assert world.service("shop_migrate").spec.HasField("replicated_job")
        assert (world.web, list(world.status.drift)) == (["2"], [])
        await world.submit("RollbackStack", DeployInput(revision=world.status.revision - 1))
        await asyncio.sleep(200)
        assert (world.web, world.ended) == (["1"], ["1"] * (1 + has_failed) + ["2"])


@on_virtual_time
async def test_a_one_shot_service_does_not_run_again_for_new_credentials_or_without_its_dependents():
    async with followed(1, Migrating) as world:
        await world.deploy(migrated("no restart", 1))
        await world.edit('task { container { registry_auth: "a-login" } }', "shop_migrate")
        with pytest.raises(FlotaError, match='nothing awaits needs restart: "no"'):
            await world.deploy(file(migrate=app(1), web=app(2)))
        await world.deploy(file(migrate=app(1, restart="no"), web=app(2)))
        assert (world.outcome, world.web, world.ended) == ("completed", ["2"], ["1"])


@pytest.mark.parametrize("remedy", [file(migrate=app(1, restart="no")), migrated("one-shot", 1)], ids=["no", "awaited"])
@on_virtual_time
async def test_the_suggested_remedy_fixes_a_service_that_keeps_exiting_with_0(remedy):
    async with followed(1, Migrating) as world:
        world.command_lasts = 2
        await world.deploy(file(migrate=app(1)), wait=30)
        assert 'restart: "no"' in release.newest_run(world.store, "shop").failure
        await until(world.running)
        await world.deploy(remedy, wait=60)
        runs = len(world.ended)
        await asyncio.sleep(100)
        assert (world.outcome, len(world.ended)) == ("completed", runs)
