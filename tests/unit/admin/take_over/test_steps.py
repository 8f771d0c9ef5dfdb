"""A take-over on a model of a machine: killed before and after every effect, with failures, Ctrl-C and reboots."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from flota.admin.take_over.journal import FormerState, Journal, Phase
from flota.admin.take_over.steps import return_to_docker, take_over
from flota.terminal.failures import CommandFailed
from tests.unit.admin.take_over.model import Killed, Model
from tests.unit.admin.take_over.projects import ANONYMOUS, APP, DB, container, facts, mounted, path_of


async def moments(deploy_fails=False):
    model = Model()
    model.deploy_fails, model.has_clients = deploy_fails, not deploy_fails
    with suppress(CommandFailed):
        await model.command()
    return range(1, model.moment + 2)


def check_finished(model):
    assert model.journal.phase is Phase.DONE
    assert model.is_deployed
    assert model.is_guarded
    assert model.journal.used_in_place == []
    assert model.flota_rows == model.acknowledged
    assert set(model.docker_rows) <= set(model.flota_rows)
    assert [(one.restart, one.was_running) for one in model.journal.containers] == [
        (DB.restart, True),
        (APP.restart, True),
    ]


async def test_a_take_over_stops_dependents_first_and_carries_every_row():
    model = Model()
    await model.command()
    check_finished(model)
    assert model.stops == ["app", "db"]


@pytest.mark.slow
@pytest.mark.parametrize("reboots", [False, True])
async def test_a_command_that_is_killed_twice_continues(reboots):
    for first in await moments():
        for second in await moments():
            model = Model()
            for moment in (first, second):
                model.faults = {model.moment + moment: Killed()}
                with suppress(Killed):
                    await model.command()
                if reboots:
                    model.reboot()
            model.faults = {}
            await model.command()
            check_finished(model)


@pytest.mark.parametrize("fault", [CommandFailed("no space"), asyncio.CancelledError()], ids=["failure", "ctrl-c"])
async def test_a_failure_at_any_moment_returns_to_docker_without_clients(fault):
    for moment in (await moments())[:-1]:
        model = Model()
        model.faults, model.has_clients = {moment: fault}, False
        with pytest.raises(type(fault)):
            await model.command()
        assert model.serves_in_docker(), moment
        await model.command()
        check_finished(model)


@pytest.mark.parametrize("fault", [CommandFailed("no space"), asyncio.CancelledError()], ids=["failure", "ctrl-c"])
async def test_a_failure_at_any_moment_keeps_the_side_that_has_every_row(fault):
    outcomes = set()
    for moment in (await moments())[:-1]:
        model = Model()
        model.faults = {moment: fault}
        with pytest.raises(type(fault)):
            await model.command()
        assert model.is_deployed or model.serves_in_docker(), moment
        assert model.acknowledged == (model.flota_rows if model.is_deployed else model.docker_rows), moment
        assert not model.journal or not model.journal.is_unfinished
        outcomes.add(model.is_deployed)
        await model.command()
        check_finished(model)
    assert outcomes == {False, True}


async def test_a_client_that_comes_during_the_removal_brings_the_stack_back():
    model = Model()
    model.deploy_fails, model.has_clients = True, False
    model.faults = {"remove": lambda: [setattr(model, "has_clients", True), model.tick()]}
    with pytest.raises(CommandFailed, match="crash loop"):
        await model.command()
    assert model.is_deployed
    assert model.journal.has_served
    assert model.flota_rows == model.acknowledged != model.docker_rows


@pytest.mark.parametrize("fails_again", [False, True])
async def test_a_command_that_is_killed_on_its_way_back_continues(fails_again):
    for moment in await moments(deploy_fails=True):
        model = Model()
        model.deploy_fails, model.has_clients, model.faults = True, False, {moment: Killed()}
        with suppress(Killed, CommandFailed):
            await model.command()
        model.reboot()
        model.deploy_fails, model.faults = fails_again, {}
        with suppress(CommandFailed):
            await model.command()
        if fails_again:
            assert model.serves_in_docker(), moment
        else:
            check_finished(model)


@pytest.mark.parametrize("deploy_fails", [False, True])
async def test_a_disk_that_fills_at_any_moment_leaves_the_project_served(deploy_fails):
    for moment in await moments(deploy_fails):
        model = Model()
        model.deploy_fails, model.faults = deploy_fails, {moment: lambda model=model: setattr(model, "is_full", True)}
        model.has_clients = not deploy_fails
        with suppress(CommandFailed):
            await model.command()
        assert model.serves_in_docker() or (model.is_deployed and model.converged), moment
        model.deploy_fails, model.is_full, model.faults = False, False, {}
        await model.command()
        check_finished(model)


@pytest.mark.parametrize("is_filled", [False, True])
async def test_an_empty_volume_is_left_behind_only_if_the_stop_writes_nothing_to_it(is_filled):
    model = Model()
    model.change(DB.id, mounts=(*DB.mounts, mounted(ANONYMOUS, "/dump")))
    model.facts = facts(containers=model.own())
    del model.facts.sizes[path_of(ANONYMOUS)]
    if is_filled:
        model.filled_by_stop = {path_of(ANONYMOUS)}
        with pytest.raises(CommandFailed, match='mount "db-dump:/dump"'):
            await model.command()
        assert model.serves_in_docker()
    else:
        await model.command()
        check_finished(model)


@pytest.mark.parametrize("is_used", [False, True])
async def test_what_a_plain_deploy_has_written_to_an_unfinished_copy_is_kept(is_used):
    model = Model()
    model.faults = {"last copy": Killed()}
    with suppress(Killed):
        await model.command()
    if is_used:
        model.is_used = True
        model.flota_rows.append("new")
    assert any("s_db.replaced-TIME" in warning for warning in model.plan().warnings) == is_used
    await model.command()
    check_finished(model)
    assert "new" in model.kept if is_used else not model.kept


async def test_the_way_back_has_no_volume_of_an_earlier_attempt():
    model = Model()
    model.journal = Journal(volumes={"s_uploads": "/srv/uploads"})
    await model.command()
    assert list(model.journal.volumes) == ["s_db"]


async def test_containers_that_were_created_anew_lose_their_restart_policies():
    model = Model()
    model.faults = {"converged": Killed()}
    with suppress(Killed):
        await model.command()
    model.change(DB.id, restart="always", started_at="later")
    plan = model.plan()
    model.is_deployed = False
    await take_over(plan, model)
    assert model.docker[DB.id].restart == "no"


async def test_a_failed_deploy_returns_to_containers_that_were_created_anew():
    model = Model()
    model.deploy_fails, model.faults = True, {"remove": Killed()}
    model.has_clients = False
    with suppress(Killed):
        await model.command()
    # The journal's containers are gone, and Docker has others of the same names.
    model.journal.containers = [replace(former, id=f"former {former.id}") for former in model.journal.containers]
    with pytest.raises(CommandFailed, match="crash loop"):
        await model.command()
    assert model.serves_in_docker()


async def test_docker_stays_stopped_if_flota_cannot_be_stopped():
    model = Model()
    model.deploy_fails, model.faults = True, {"remove": CommandFailed("no leader")}
    model.has_clients = False
    with pytest.raises(CommandFailed, match="no leader"):
        await model.command()
    assert not any(one.is_running for one in model.own())


async def test_a_stack_that_has_served_never_returns_to_older_data():
    model = Model()
    model.faults, model.has_clients = {"converged": Killed()}, False
    with suppress(Killed):
        await model.command()
    model.deploy_fails = True
    with pytest.raises(CommandFailed):
        await model.command()
    assert model.is_deployed


async def test_docker_that_was_started_by_hand_is_copied_again():
    model = Model()
    model.faults, model.has_clients = {"converged": Killed()}, False
    with suppress(Killed):
        await model.command()
    model.change(DB.id, is_running=True, started_at="later")
    assert "both flota and Docker run s" in model.plan().refusals[0]
    model.is_deployed = model.converged = False
    await model.command()
    check_finished(model)


@pytest.mark.parametrize(
    ("moment", "intruder", "message"),
    [
        ("copy", container("job", mounted("s_db"), project="cron"), "cron-job-1 is not part of the project"),
        ("last copy", container("job", mounted("s_db"), project="cron"), "cron-job-1 is not part of the project"),
        ("copy", container("new"), "have changed since the plan"),
        ("last copy", replace(APP, restart="no", started_at="later"), "was started during the last copy"),
        ("guard", replace(APP, restart="no", started_at="later"), "was started after the last copy"),
        ("last copy", replace(DB, restart="no", started_at="later"), "a program wrote to /docker/s_db/_data"),
    ],
)
async def test_a_writer_that_appears_after_the_plan_ends_the_take_over(moment, intruder, message):
    model = Model()
    model.faults = {moment: lambda: model.docker.update({intruder.id: intruder})}
    with pytest.raises(CommandFailed, match=message):
        await model.command()
    assert model.serves_in_docker()


async def test_a_container_that_waits_for_a_dependency_delays_only_its_dependents():
    conditions = {
        "db": "", "cache": "", "app": "db:service_healthy:false", "web": "cache:service_started:false",
        "admin": "app:service_started:false", "proxy": "web:service_started:false",
    }  # fmt: skip
    containers = [
        container(service, is_running=False, inspected={"Config": {"Labels": {"com.docker.compose.depends_on": label}}})
        for service, label in conditions.items()
    ]
    model = Model()
    model.docker |= {stopped.id: stopped for stopped in containers}
    states = [FormerState(stopped.id, stopped.name, "no", True, "then") for stopped in containers]
    await return_to_docker(Journal(Phase.STOPPING, containers=states), model)
    started = sorted((int(model.docker[stopped.id].started_at), stopped.service) for stopped in containers)
    assert [service for _, service in started] == ["db", "cache", "web", "proxy", "app", "admin"]
