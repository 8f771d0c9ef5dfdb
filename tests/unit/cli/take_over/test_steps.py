"""A take-over on a model of a machine: killed before and after every effect, with failures, Ctrl-C and reboots."""

import asyncio
import copy
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest

from flota.cli.failures import CommandFailed
from flota.cli.take_over.journal import Journal, Phase
from flota.cli.take_over.plan import make_plan
from flota.cli.take_over.steps import take_over
from tests.unit.cli.take_over.projects import APP, DB, container, facts, mounted

OTHER = container("db", mounted("other_db"), project="other")
FACTS = facts(containers=(APP, DB, OTHER))


class Killed(BaseException):
    pass


class Model:
    """Whichever database runs commits a row before and after each effect."""

    def __init__(self):
        self.docker = {each.id: each for each in FACTS.containers}
        self.journal = None
        self.docker_rows, self.flota_rows, self.acknowledged, self.kept = [], None, [], []
        self.is_used = self.is_deployed = self.converged = self.deploy_fails = self.is_full = False
        self.stops = []
        # By the number of the moment, or by the name of an effect: an exception to raise, or a function to call.
        self.faults = {}
        self.moment = 0
        self._rows = count()

    def tick(self, name=""):
        assert self.docker[OTHER.id] == OTHER
        if self.is_deployed:
            assert not any(one.is_running or one.restart != "no" for one in self.own()), "two writers"
        if self.is_deployed or self.docker[DB.id].is_running:
            self.acknowledged.append(next(self._rows))
            (self.flota_rows if self.is_deployed else self.docker_rows).append(self.acknowledged[-1])
        self.moment += 1
        fault = self.faults.pop(self.moment, None) or self.faults.pop(name, None)
        if isinstance(fault, BaseException):
            raise fault
        if fault:
            fault()

    def own(self):
        return [self.docker[APP.id], self.docker[DB.id]]

    def change(self, id, **fields):
        self.docker[id] = replace(self.docker[id], **fields)

    def reboot(self):
        for one in self.own():
            starts = one.restart == "always" or (one.is_running and one.restart != "no")
            self.change(one.id, is_running=starts, started_at=str(self.moment) if starts else one.started_at)

    def plan(self):
        now = replace(FACTS, containers=list(self.docker.values()), journal=copy.deepcopy(self.journal))
        now.is_deployed = self.is_deployed
        now.flota_volumes = {} if self.flota_rows is None else {"s_db": True}
        return make_plan(now)

    async def command(self):
        if self.journal is None or self.journal.phase is not Phase.DONE:
            plan = self.plan()
            assert not plan.refusals
            await take_over(plan, self)

    def serves_in_docker(self):
        states = [(one.is_running, one.restart) for one in self.own()]
        return not self.is_deployed and states == [(True, APP.restart), (True, DB.restart)]

    def save(self, journal):
        # Ctrl-C and errors arrive only where the command waits.
        if isinstance(self.faults.get(self.moment + 1), Killed):
            self.tick()
        if self.is_full:
            raise CommandFailed("no space")
        self.journal = copy.deepcopy(journal)

    def say(self, text):
        pass

    async def prepare(self):
        self.tick("prepare")

    async def copy(self, volume, source, *, may_replace):
        self.tick("copy" if self.docker[DB.id].is_running else "last copy")
        assert not self.is_deployed
        if self.is_used:
            assert may_replace
            self.kept += self.flota_rows
        self.flota_rows, self.is_used = list(self.docker_rows), False
        self.tick()
        return self.flota_rows == self.docker_rows

    async def containers(self):
        self.tick()
        return list(self.docker.values())

    async def set_restart(self, container_id, policy):
        self.tick()
        self.change(container_id, restart=policy)
        self.tick()

    async def stop(self, containers):
        self.tick()
        for one in containers:
            self.change(one.id, is_running=False)
            self.stops.append(one.service)
        self.tick()

    async def start(self, former):
        self.tick()
        self.change(former.id, is_running=True, started_at=str(self.moment))
        self.tick()

    async def deploy(self):
        self.tick()
        self.is_deployed = self.is_used = True
        self.tick()
        if self.deploy_fails:
            raise CommandFailed("crash loop")
        self.converged = True
        self.tick("converged")

    async def has_converged(self):
        return self.converged

    async def remove_stack(self):
        self.tick("remove")
        self.is_deployed = self.converged = False
        self.tick()


async def moments(deploy_fails=False):
    model = Model()
    model.deploy_fails = deploy_fails
    with suppress(CommandFailed):
        await model.command()
    return range(1, model.moment + 2)


def check_finished(model):
    assert model.journal.phase is Phase.DONE
    assert model.is_deployed
    assert set(model.acknowledged) == {*model.flota_rows, *model.kept}
    assert set(model.docker_rows) <= set(model.flota_rows)
    assert [(one.restart, one.was_running) for one in model.journal.containers] == [
        (DB.restart, True),
        (APP.restart, True),
    ]


async def test_a_take_over_stops_dependents_first_and_carries_every_row():
    model = Model()
    await model.command()
    check_finished(model)
    assert model.flota_rows == model.acknowledged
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
            assert model.flota_rows == model.acknowledged


@pytest.mark.parametrize("fault", [CommandFailed("no space"), asyncio.CancelledError()], ids=["failure", "ctrl-c"])
async def test_a_failure_at_any_moment_returns_to_docker(fault):
    for moment in (await moments())[:-1]:
        model = Model()
        model.faults = {moment: fault}
        with pytest.raises(type(fault)):
            await model.command()
        assert model.serves_in_docker(), moment
        await model.command()
        check_finished(model)


@pytest.mark.parametrize("fails_again", [False, True])
async def test_a_command_that_is_killed_on_its_way_back_continues(fails_again):
    for moment in await moments(deploy_fails=True):
        model = Model()
        model.deploy_fails, model.faults = True, {moment: Killed()}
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
        with suppress(CommandFailed):
            await model.command()
        assert model.serves_in_docker() or (model.is_deployed and model.converged), moment
        model.deploy_fails, model.is_full, model.faults = False, False, {}
        await model.command()
        check_finished(model)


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
    with pytest.raises(CommandFailed, match="no leader"):
        await model.command()
    assert not any(one.is_running for one in model.own())


async def test_a_stack_that_has_served_never_returns_to_older_data():
    model = Model()
    model.faults = {"converged": Killed()}
    with suppress(Killed):
        await model.command()
    model.deploy_fails = True
    with pytest.raises(CommandFailed):
        await model.command()
    assert model.is_deployed


async def test_docker_that_was_started_by_hand_is_copied_again():
    model = Model()
    model.faults = {"converged": Killed()}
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
        ("last copy", replace(DB, restart="no", started_at="later"), "a program wrote to /docker/s_db/_data"),
    ],
)
async def test_a_writer_that_appears_after_the_plan_ends_the_take_over(moment, intruder, message):
    model = Model()
    model.faults = {moment: lambda: model.docker.update({intruder.id: intruder})}
    with pytest.raises(CommandFailed, match=message):
        await model.command()
    assert model.serves_in_docker()
