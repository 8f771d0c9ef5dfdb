"""A hand-back on the model of a machine, killed before and after every effect; and its renames."""

import copy
from contextlib import suppress
from types import SimpleNamespace

import grpc
import pytest

from flota.admin.take_over.hand_back.facts import Facts
from flota.admin.take_over.hand_back.machine import exchange
from flota.admin.take_over.hand_back.plan import Side, make_plan
from flota.admin.take_over.hand_back.survey import list_services
from flota.admin.take_over.journal import Journal, Phase
from flota.terminal.failures import CommandFailed
from tests.unit.admin.take_over.model import Killed, Model
from tests.unit.admin.take_over.projects import APP, DB, container, mounted


async def taken_over():
    model = Model()
    await model.command()
    model.moment = 0
    return model


async def moments():
    model = await taken_over()
    await model.hand_back()
    return range(1, model.moment + 2)


def check_returned(model):
    assert model.serves_in_docker()
    assert model.docker_rows == model.acknowledged
    assert model.plan_back() is None


async def test_a_hand_back_carries_every_row_and_keeps_the_former_data():
    model = await taken_over()
    former = list(model.docker_rows)
    await model.hand_back()
    check_returned(model)
    assert model.replaced == former


async def test_a_project_can_be_taken_over_again():
    model = await taken_over()
    await model.hand_back()
    await model.command()
    assert model.flota_rows == model.acknowledged
    assert model.kept


@pytest.mark.parametrize("reboots", [False, True])
async def test_a_hand_back_that_is_killed_twice_continues(reboots):
    every = await moments()
    for first in every:
        for second in every:
            model = await taken_over()
            for moment in (first, second):
                model.faults = {model.moment + moment: Killed()}
                with suppress(Killed):
                    await model.hand_back()
                assert model.is_deployed or model.serves_in_docker() or model.journal.is_unfinished
                if reboots:
                    model.reboot()
            model.faults = {}
            await model.hand_back()
            check_returned(model)


async def test_a_take_over_that_is_killed_at_any_moment_can_be_handed_back():
    for moment in range(2, 40):
        model = Model()
        model.faults = {moment: Killed()}
        with suppress(Killed):
            await model.command()
        model.faults = {}
        if model.journal is not None:
            await model.hand_back()
            check_returned(model)
    assert model.replaced


async def test_a_failed_copy_leaves_dockers_data_unchanged():
    model = await taken_over()
    former = list(model.docker_rows)
    model.faults = {"stage": CommandFailed("no space")}
    with pytest.raises(CommandFailed, match="no space"):
        await model.hand_back()
    assert (model.docker_rows, model.is_guarded) == (former, True)


async def test_a_container_that_starts_during_the_copy_keeps_its_directory():
    model = await taken_over()
    reader = container("backup", mounted("s_db", writes=False), project="cron")
    model.faults = {"stage": lambda: model.docker.update({reader.id: reader})}
    with pytest.raises(CommandFailed, match="docker stop cron-backup-1"):
        await model.hand_back()
    assert not model.replaced


async def test_dockers_older_data_is_used_only_on_request():
    model = await taken_over()
    former, newer = list(model.docker_rows), list(model.flota_rows)
    await model.hand_back(Side.DOCKER)
    assert model.serves_in_docker()
    assert not model.replaced
    assert set(model.docker_rows) & set(newer) == set(former)


async def test_half_replaced_data_is_not_served():
    model = await taken_over()
    model.faults = {"replacing": Killed()}
    with suppress(Killed):
        await model.hand_back()
    assert "has begun to replace" in model.plan_back(Side.DOCKER).refusals[0]


@pytest.mark.parametrize("data", Side)
async def test_the_user_chooses_once_docker_has_run_again(data):
    """The script that 0.8.0 has printed leaves the journal as it is."""
    model = await taken_over()
    model.is_deployed = model.is_guarded = False
    model.docker_rows = list(model.flota_rows)
    for former in (DB, APP):
        model.change(former.id, is_running=True, restart=former.restart, started_at="later")
    with pytest.raises(CommandFailed, match="cannot tell whose data is newer"):
        await model.hand_back()
    await model.hand_back(data)
    assert model.serves_in_docker()
    assert bool(model.replaced) == (data is Side.FLOTA)
    assert {*model.docker_rows, *model.replaced} == set(model.acknowledged)


async def deployed_by_hand(after):
    model = Model()
    model.faults = {"last copy": Killed()} if after == "kill" else {}
    with suppress(Killed):
        await model.command()
        await model.hand_back()
    model.has_stray_stack = True
    model.flota_rows.append("new")
    return model


@pytest.mark.parametrize("after", ["kill", "hand-back"])
@pytest.mark.parametrize("data", Side)
async def test_the_user_chooses_if_the_stack_was_deployed_without_a_take_over(after, data):
    for moment in range(1, 36):
        model = await deployed_by_hand(after)
        with pytest.raises(CommandFailed, match="was deployed in flota while Docker had"):
            await model.hand_back()
        model.faults = {model.moment + moment: Killed()}
        with suppress(Killed):
            await model.hand_back(data)
        model.faults = {}
        # A run without the flag either asks again, or continues with the same choice.
        try:
            await model.hand_back()
        except CommandFailed:
            await model.hand_back(data)
        assert model.serves_in_docker()
        assert not model.has_stray_stack
        assert model.plan_back() is None
        assert ("new" in model.docker_rows) == (data is Side.FLOTA)
        assert set(model.acknowledged) <= {*model.docker_rows, *model.replaced}


async def test_a_manager_is_needed_only_while_flota_has_the_newest_data():
    async def no_leader(request, **_):
        raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, None, None, "no leader")

    session = SimpleNamespace(control=SimpleNamespace(ListServices=no_leader))
    facts = Facts("s", Journal(Phase.STOPPING))
    await list_services(session, facts)
    made = make_plan(facts, None)
    assert not made.refusals
    assert "cannot check whether flota runs a stack s too (no leader)" in made.warnings[0]
    with pytest.raises(grpc.aio.AioRpcError):
        await list_services(session, Facts("s", Journal(Phase.DONE)))


async def test_the_first_pass_runs_while_flota_serves_and_its_failure_changes_nothing():
    model = await taken_over()
    journal = copy.deepcopy(model.journal)
    model.faults = {"first pass": CommandFailed("unreadable")}
    with pytest.raises(CommandFailed, match="unreadable"):
        await model.hand_back()
    assert (model.is_deployed, model.journal) == (True, journal)


@pytest.mark.parametrize("event", ["deploy", "container"])
async def test_flota_keeps_serving_if_the_plan_is_outdated_after_the_first_pass(event):
    model = await taken_over()
    reader = container("backup", mounted("s_db", writes=False), project="cron")
    model.is_redeployed = event == "deploy"
    model.faults = {"first pass": lambda: model.docker.update({reader.id: reader} if event == "container" else {})}
    with pytest.raises(CommandFailed, match=r"mounts have changed|docker stop cron-backup-1"):
        await model.hand_back()
    assert (model.is_deployed, model.staged) == (True, None)


async def test_a_renamed_container_gets_its_restart_policy_back():
    model = await taken_over()
    model.change(DB.id, name="database")
    assert not model.plan_back().facts.missing
    await model.hand_back()
    check_returned(model)


async def test_only_a_project_that_has_returned_counts_as_handed_back():
    model = Model()
    model.faults = {"copy": Killed()}
    with suppress(Killed):
        await model.command()
    assert not model.journal.is_handed_back
    await model.command()
    assert not model.journal.is_handed_back
    await model.hand_back()
    assert model.journal.is_handed_back
    await model.command()
    assert not model.journal.is_handed_back


def test_an_exchange_never_overwrites_what_an_earlier_one_has_kept(tmp_path):
    (tmp_path / "link").symlink_to("data")
    for version in "abc":
        (tmp_path / "staged").mkdir()
        (tmp_path / "staged/rows").write_text(version)
        exchange(tmp_path / "staged", str(tmp_path / "link"))
    assert [path.read_text() for path in sorted(tmp_path.glob("data*/rows"))] == ["c", "a", "b"]
