"""Every problem that is a warning or critical has a test in which its nearest healthy situation raises no alarm."""

from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from string import Template

import pytest
from google.protobuf.text_format import Merge

from flota.manager.ca.certificates import create_root
from flota.manager.control import problems as problem_calls
from flota.manager.problems.catalogue import CODES
from flota.manager.problems.model import ADVICE
from flota.manager.problems.tracker import Tracker
from flota.rpc.staleness import AS_ASKED
from flota.specs.messages.problems import is_alarm
from flota.v1.backups_pb2 import BackupTarget
from flota.v1.control_pb2 import ListProblemsRequest
from flota.v1.following_pb2 import FollowedStack
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Secret, Service, Task, VolumeHome
from flota.v1.stack_pb2 import Stack
from tests.unit.manager.control.cluster import MANAGER, RUNNING, ControlPlane
from tests.unit.manager.problems.healthy_situations import HOUR, NOW, SITUATIONS, TESTED_ELSEWHERE
from tests.unit.manager.problems.support import found

TESTS = Path(__file__).parents[3]
# The objects that exist once a situation names them. `m2` is the Raft member of a further manager.
OBJECTS = {
    "other": (Service, 'spec { annotations { name: "other" } }'),
    "second_task": (
        Task,
        f'service_id: "web" node_id: "$w1" slot: 1 desired_state: {RUNNING} status {{ state: {RUNNING} }}',
    ),
    "home": (VolumeHome, 'name: "data" node_id: "$w1" hostname: "w1" writers: "web"'),
    "secret": (Secret, 'spec { annotations { name: "old" } }'),
    "target": (BackupTarget, 'name: "nas"'),
    "stack": (Stack, 'name: "shop"'),
    "followed": (FollowedStack, 'name: "shop"'),
    "notifier": (Notifier, 'name: "chat"'),
}


class Swarm(ControlPlane):
    async def set_up(self):
        await self.begin()
        worker = await self.add_node("w1")
        await self.put(Service(id="web", spec={"annotations": {"name": "web"}, "replicated": {"replicas": 1}}))
        task = await self.add_task("web", 1, "w1")
        self.objects = {"cluster": self.store.cluster, "m1": self.node("m1"), "w1": worker, "task": task}
        self.objects["web"] = self.service("web")
        self.values = {name: stored.id for name, stored in self.objects.items()}
        self.values["new_root"] = create_root()[0].decode().replace("\n", "\\n")
        self.facts = {"members": lambda: self.members}

    async def apply(self, changes):
        for name, change in changes.items():
            if name == "facts":
                self.facts |= change
            elif name == "m2":
                await self.add_node("m2", MANAGER)
                self.members[-1] = replace(self.members[-1], **change)
            else:
                await self._merge(name, change)

    async def _merge(self, name, text):
        if known := self.objects.get(name):
            changed = deepcopy(self.store.table(type(known)).get(known.id))
        else:
            kind, defaults = OBJECTS[name]
            changed, text = kind(id=name), f"{defaults} {text}"
        self.objects[name] = Merge(Template(text).substitute(self.values), changed)
        await self.put(changed)

    async def alarms_after(self, seconds):
        """Return the alarms' texts by code, if the present state has lasted for so long."""
        findings = {problem.id: problem for problem in await found(self.store, NOW, **self.facts)}
        tracker = Tracker([])
        for now in (NOW - seconds, NOW):
            tracker.advance(findings, now)
        return {problem.code: problem.text for problem in tracker.listed({}, NOW) if is_alarm(problem)}


def test_every_alarm_has_a_healthy_situation():
    alarms = {name for name, code in CODES.items() if code.severity != ADVICE}
    missing = sorted(alarms - SITUATIONS.keys() - TESTED_ELSEWHERE.keys())
    assert not missing, (
        f"{', '.join(missing)}: which healthy swarm looks most like this problem? In tests/unit/manager/problems/"
        "healthy_situations.py, add it to SITUATIONS, or name a test that finds no alarm in it in TESTED_ELSEWHERE"
    )
    assert SITUATIONS.keys() | TESTED_ELSEWHERE.keys() <= CODES.keys()


def test_the_tests_of_other_situations_exist():
    for code, reference in TESTED_ELSEWHERE.items():
        path, name = reference.split("::")
        is_there = (TESTS / path).exists() and f"def {name}(" in (TESTS / path).read_text()
        assert is_there, f"{reference} is gone: correct the entry of {code} in healthy_situations.py"


@pytest.mark.parametrize("code", SITUATIONS)
async def test_only_the_fault_raises_an_alarm(code):
    situation, swarm = SITUATIONS[code], Swarm()
    await swarm.set_up()
    await swarm.apply(situation.healthy)
    assert await swarm.alarms_after(situation.lasts) == {}, situation.description
    await swarm.apply(situation.fault)
    assert code in await swarm.alarms_after(HOUR)


@pytest.mark.parametrize(("reason", "codes"), [(AS_ASKED, []), ("no leader answers", ["no-leader"])])
async def test_a_stale_read_on_request_is_no_lost_leader(monkeypatch, reason, codes):
    swarm = ControlPlane()
    await swarm.begin()
    monkeypatch.setattr(problem_calls, "why_stale", lambda: reason)
    answer = await swarm.control.ListProblems(ListProblemsRequest(detailed=True), None)
    assert [problem.code for problem in answer.detailed] == codes
