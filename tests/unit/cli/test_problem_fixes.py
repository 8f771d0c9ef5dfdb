"""Plays the rows of the table of problems (tests/cluster/problems) that need only the store.

The commands and the leader's loops are real. The agents are simulated.
"""

import asyncio
import copy
import json
import shlex
import subprocess
import sys
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from flota.base import conditions
from flota.manager.alerts.loop import Notifications
from flota.manager.controllers.roles import RoleManager
from flota.manager.operations.swarm.notifiers import create_notifier
from flota.manager.problems.catalogue import CODES, SWARM_RULES
from flota.manager.problems.metrics import ProblemMetrics
from flota.manager.raft.rejoin import report_conflicting_logs
from flota.manager.raft.set_aside import mark_conflicting
from flota.manager.volumes.backups.loop import BackupLoop
from flota.rpc.auth.callers import current_caller
from flota.v1.objects_pb2 import VolumeHome
from flota.v1.types_pb2 import NODE_ROLE_MANAGER
from tests.cluster.problems.frame import IN_PROCESS, ProblemLab, all_rows


class BackupPlanner(BackupLoop):
    """Records the planned backups but starts none, because simulated agents have no data."""

    def _cause(self, id):
        return None


class SceneInProcess(ProblemLab):
    def __init__(self, daemon, run, folder, cleanup):
        self.nodes = ["m1", "w1"]
        self.folder = folder
        self._daemon = daemon
        self._run = run
        self._cleanup = cleanup
        self._starting = nullcontext()

    def flota(self, *words, check=True):
        done = self._run(*words)
        assert not (check and done.status), done
        return done.out

    def start(self, node, program, *words):
        assert program == "flota"
        command = [sys.executable, "-m", "flota.cli", "-H", self._daemon.host, *words]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)

    def add_backup_target(self, name):
        password = self.folder / "password"
        password.write_text("correct horse battery staple")
        self.flota("secret", "create", name, str(password))
        flags = ("--password-secret", name, "--swarm-backup", "none")
        self.flota("backup", "target", "create", *flags, name, str(self.folder))
        self._daemon.begin_soon(BackupPlanner(self._daemon.backup_jobs).run())

    def set_expiry_refused(self, is_refused):
        def write(tx):
            for status in map(copy.deepcopy, list(tx.backup_statuses)):
                status.expiry_refused = is_refused
                tx.update(status)

        self._daemon.run(self._daemon.cluster.store.update(write))

    def add_diverged_manager(self, name):
        cluster = self._daemon.cluster
        self._daemon.run(cluster.add_node(name, NODE_ROLE_MANAGER))
        cluster.members[-1] = replace(cluster.members[-1], diverged=True)

        async def remove_member(node_id):
            cluster.members = [member for member in cluster.members if member.node_id != node_id]

        self._daemon.begin_soon(RoleManager(cluster.store, SimpleNamespace(remove_member=remove_member), "").run())

    def add_node_with_route(self, name, route):
        def describe(tx):
            for node in map(copy.deepcopy, list(tx.nodes)):
                if node.description.hostname == name:
                    node.description.address_ranges.append(route)
                tx.update(node)

        self._daemon.run(self._daemon.cluster.add_node(name))
        self._daemon.run(self._daemon.cluster.store.update(describe))

    def exempt_from_firewall(self, owner, number):
        cluster = copy.deepcopy(self._daemon.cluster.store.cluster)
        cluster.firewall_exemptions.ports.add(owner=owner, first=number, last=number)
        self._daemon.run(self._daemon.cluster.put(cluster))
        self.report_exempt_ports()

    def report_exempt_ports(self):
        """Describe m1 as a node whose firewall denies all ports."""
        cluster = self._daemon.cluster
        node = copy.deepcopy(cluster.node("m1"))
        del node.description.bypassed_ports[:]
        for ports in cluster.store.cluster.firewall_exemptions.ports:
            node.description.bypassed_ports.add(firewall="ufw", first=ports.first, last=ports.last)
        self._daemon.run(cluster.put(node))

    def add_node_with_conflicting_log(self, name):
        store, node = self._daemon.cluster.store, self._daemon.run(self._daemon.cluster.add_node(name))
        self.nodes.append(name)
        (self.folder / "set-aside-1").mkdir()
        mark_conflicting(self.folder / "set-aside-1")

        def describe(tx):
            changed = copy.deepcopy(tx.nodes.get(node.id))
            del changed.description.conditions[:]
            changed.description.conditions.extend(found for found in conditions.listed() if "set-aside" in found.code)
            tx.update(changed)

        async def report():
            reporting = asyncio.create_task(report_conflicting_logs(self.folder))
            while not reporting.done():
                await asyncio.wait([reporting], timeout=0.5)
                await store.update(describe)

        self._daemon.begin_soon(report())

    def set_resumed_home(self, name, days_ago):
        cluster = self._daemon.cluster

        def write(tx):
            stored = tx.volume_homes.get(name)
            home = copy.deepcopy(stored) or VolumeHome(id=name, name=name, epoch=2, resumed_epoch=2)
            home.resumed_at.seconds = int(cluster.clock.now()) - days_ago * 86400
            (tx.update if stored else tx.create)(home)

        self._daemon.run(cluster.store.update(write))

    def execute(self, node_name, line, input):
        program, *words = shlex.split(line)
        if program == "rm" and words[-1].startswith(f"{self.folder}/"):
            return subprocess.run([program, *words], capture_output=True, text=True, check=False)
        assert program == "flota"
        done = self._run(*words)
        return CompletedProcess(line, done.status, done.out, done.err)

    def listed(self, code=""):
        status = json.loads(self.flota("status", "--format", "json", check=False))
        return [*status["Attention"], *status["Advice"]]

    def series(self):
        [family] = ProblemMetrics(self._daemon.control.problems).collect()
        return [sample.labels for sample in family.samples if sample.labels]

    @property
    def messages(self):
        """The notices that wait for delivery."""
        return [{"message": notice.text} for notice in self._daemon.cluster.store.notifiers.get("table").outbox]


async def add_notifier(operations, topic):
    with operations.begin(current_caller()) as operation:
        await operation.commit(lambda tx: create_notifier(tx, operation, "table", "", "json://127.0.0.1:1", [topic]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "row", [row for row in all_rows() if row.lab == IN_PROCESS], ids=lambda row: row.steps.__name__
)
def test_each_problem_is_reported_and_clears_after_its_fix(row, working, flota, tmp_path, monkeypatch):
    for code in CODES.values():
        monkeypatch.setitem(vars(code), "grace", 0)
        monkeypatch.setitem(vars(code), "delay", 0)
    for rule in SWARM_RULES:
        monkeypatch.setitem(vars(rule), "every", min(rule.every, 1))
    if row.code in ("update-stalled", "deploy-stalled"):
        monkeypatch.setattr("flota.manager.problems.rules.stalls.STALL_TIMEOUT", 1)
    monkeypatch.setattr("flota.manager.problems.loop.SWEEP_INTERVAL", 1)
    monkeypatch.setattr("flota.manager.problems.evaluator.SWEEP_INTERVAL", 1)
    if row.is_notified:
        working.run(add_notifier(working.operations, CODES[row.code].topic))
    problems = working.control.problems
    working.begin_soon(problems.run())
    working.begin_soon(Notifications(working.cluster.store, working.cluster.clock, problems).run())
    with ExitStack() as cleanup:
        SceneInProcess(working, flota, tmp_path, cleanup).play(row)
