"""A model of a machine with Docker and flota, on which a fault can strike before and after every effect."""

import copy
from dataclasses import replace
from itertools import count

from flota.admin.take_over.hand_back import plan as back
from flota.admin.take_over.hand_back.facts import Facts
from flota.admin.take_over.hand_back.steps import hand_back
from flota.admin.take_over.journal import Phase
from flota.admin.take_over.plan import make_plan
from flota.admin.take_over.steps import take_over
from flota.terminal.failures import CommandFailed, fail_with
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import Volume
from tests.unit.admin.take_over.projects import APP, DB, container, facts, mounted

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
        self.is_guarded = self.is_redeployed = False
        # Whether flota's database gets rows. Docker's always does.
        self.has_clients = True
        self.stops = []
        self.facts = FACTS
        # The directories that get files when Docker stops the database.
        self.filled_by_stop = set()
        # Whether the user has deployed the stack without a take-over.
        self.has_stray_stack = False
        # The copies of a hand-back, and the data of Docker that it has replaced.
        self.staged, self.replaced = None, []
        # By the number of the moment, or by the name of an effect: an exception to raise, or a function to call.
        self.faults = {}
        self.moment = 0
        self._rows = count()

    def tick(self, name=""):
        assert self.docker[OTHER.id] == OTHER
        if self.is_deployed:
            assert not any(one.is_running or one.restart != "no" for one in self.own()), "two writers"
        if (self.is_deployed and self.has_clients) or self.docker[DB.id].is_running:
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
        now = replace(self.facts, containers=list(self.docker.values()), journal=copy.deepcopy(self.journal))
        now.is_deployed = self.is_deployed
        now.flota_volumes = {} if self.flota_rows is None else {"s_db": True}
        now.used_volumes = ["s_db"] if self.is_used else []
        return make_plan(now)

    async def command(self):
        if self.journal is None or self.journal.phase is not Phase.DONE:
            plan = self.plan()
            assert not plan.refusals
            await take_over(plan, self)

    def plan_back(self, data=None):
        """Return the plan of a hand-back, or None if it has nothing to do."""
        facts = Facts("s", copy.deepcopy(self.journal), list(self.docker.values()), local_volumes={"s_db": Volume()})
        if self.is_deployed or self.has_stray_stack:
            facts.services = [Service(spec=spec) for spec in FACTS.stack.services]
        return back.make_plan(facts, data) if back.has_work(facts) else None

    async def hand_back(self, data=None):
        if plan := self.plan_back(data):
            fail_with(plan.refusals)
            await hand_back(plan, self)

    def serves_in_docker(self):
        states = [(one.is_running, one.restart) for one in self.own()]
        return not self.is_deployed and not self.is_guarded and states == [(True, APP.restart), (True, DB.restart)]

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
        assert not self.is_guarded
        assert not self.has_stray_stack
        self.change(former.id, is_running=True, started_at=str(self.moment))
        self.tick()

    async def has_files(self, path):
        return path in self.filled_by_stop and "db" in self.stops

    async def install_guard(self):
        self.tick("guard")
        self.is_guarded = True
        self.tick()
        return ["placeholder"]

    async def lift_guard(self):
        self.tick()
        assert not self.is_deployed
        self.is_guarded = False
        self.tick()

    async def reason_to_stay(self):
        self.tick()
        return "clients have written" if set(self.flota_rows) - set(self.docker_rows) else ""

    async def copy_first(self, directory):
        self.tick("first pass")
        self.staged = list(self.flota_rows)
        self.tick()

    async def has_stack_changed(self):
        return self.is_redeployed

    async def discard(self, directory):
        self.staged = None

    async def stage(self, directory):
        self.tick("stage")
        assert not self.is_deployed
        self.tick()
        self.staged = list(self.flota_rows)
        self.tick()

    async def replace(self, directory):
        self.tick("replace")
        assert not self.docker[DB.id].is_running
        self.replaced += self.docker_rows
        self.docker_rows = []
        self.tick("replacing")
        self.docker_rows, self.staged = self.staged, None
        self.tick()

    async def deploy(self):
        self.tick()
        assert self.is_guarded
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
        self.is_deployed = self.converged = self.has_stray_stack = False
        self.tick()
