"""The part `roles`: four machines join, leave, change their role, lose power and are restored, in a random order.

A majority of the managers always runs. After each step, every running manager must list the nodes and roles that the
commands have acknowledged, and have every acknowledged write in its own store.
"""

import itertools
import shutil
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from random import Random

from flota.lab import LabError
from tests.cluster.labs import lab_up
from tests.storm.faults import suspended

_TIMEOUT = 120.0


def run(seed, minutes, evidence):
    """Return whether all steps have passed. Prints the steps, and keeps the nodes' logs."""
    print(f"roles: seed {seed}, {minutes:g} minutes", flush=True)
    evidence.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="storm-", dir="/var/tmp") as folder, lab_up(1, 3) as lab:
        history, end = RoleHistory(lab, Random(seed), Path(folder)), time.monotonic() + minutes * 60
        try:
            while time.monotonic() < end:
                history.step()
        except (AssertionError, LabError) as violation:
            print(f"seed {seed}: {violation}\nthe nodes' logs are in {evidence}")
            return False
        finally:
            for node in lab.nodes.values():
                shutil.copy(node.disk / "log", evidence / f"{node.name}.log")
    print(f"seed {seed}: no violation")
    return True


def _retry(action):
    end = time.monotonic() + _TIMEOUT
    while time.monotonic() < end:
        with suppress(AssertionError, LabError):
            return action()
        time.sleep(1)
    return action()


def _copy_disk(source, target):
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], check=True)


class RoleHistory:
    """The operations, and the swarm that they should have produced."""

    def __init__(self, lab, random, folder):
        self.lab, self._random, self._folder = lab, random, folder
        self._members, self._running, self._managers = set(lab.nodes), set(lab.nodes), {"m1"}
        self._snapshots, self._configs, self._numbers = set(), set(), itertools.count()

    def step(self):
        choices = {}
        for node in self.lab.nodes:
            for operation in self._possible(node):
                choices.setdefault(operation, []).append(node)
        operation = self._random.choice(list(choices))
        node = self._random.choice(choices[operation])
        print(operation.__name__, node, flush=True)
        operation(node)
        self.check()

    def _possible(self, node):
        def has_quorum(managers, without=None):
            return 2 * len((managers & self._running) - {without}) > len(managers)

        if node not in self._members:
            return [self.join, self.join_as_manager]
        runs, manages = node in self._running, node in self._managers
        may_go, may_fail = has_quorum(self._managers - {node}), has_quorum(self._managers, without=node)
        conditions = {
            self.leave: runs and may_go,
            self.remove: not runs and not manages,
            self.promote: not manages and has_quorum(self._managers | {node}),
            self.promote_and_crash: runs and not manages,
            self.promote_and_demote: runs and not manages,
            self.replace_manager: runs and not manages and self._managers <= self._running,
            self.demote: manages and may_go,
            self.demote_and_crash: runs and manages and may_go,
            self.power_off: runs and may_fail,
            self.boot: not runs,
            self.snapshot: runs and node not in self._snapshots,
            self.restore: runs and may_fail and node in self._snapshots,
        }
        return [operation for operation, is_possible in conditions.items() if is_possible]

    def _flota(self, node, *words):
        return self.lab.nodes[node].exec(["flota", *words], input="x").stdout.strip()

    def _manager(self, other_than=None):
        return self._random.choice(sorted((self._managers & self._running) - {other_than}))

    def join(self, node, role="worker"):
        manager = self._manager()
        token = self._flota(manager, "swarm", "join-token", "-q", role)
        self._flota(node, "swarm", "join", "--token", token, self.lab.nodes[manager].address)
        self._members.add(node)

    def join_as_manager(self, node):
        self.join(node, "manager")
        self._managers.add(node)

    def leave(self, node):
        self._flota(node, "swarm", "leave")
        self._forget(node)

    def remove(self, node):
        self._forget(node)
        self.boot(node)
        _retry(lambda: self._flota(node, "swarm", "leave"))

    def _forget(self, node):
        for names in (self._members, self._managers, self._snapshots):
            names.discard(node)
        manager = self._manager()
        _retry(lambda: self._flota(manager, "node", "rm", node))

    def promote(self, node):
        self._flota(self._manager(), "node", "promote", node)
        self._managers.add(node)

    def demote(self, node, through=None):
        self._flota(through or self._manager(), "node", "demote", node)
        self._managers.discard(node)

    def promote_and_demote(self, node):
        self.promote(node)
        time.sleep(self._random.uniform(0, 2))
        self.demote(node, self._manager(other_than=node))

    def replace_manager(self, node):
        former = self._manager()
        self.promote(node)
        self.demote(former, former)

    def promote_and_crash(self, node):
        self.promote(node)
        self._crash(node)

    def demote_and_crash(self, node):
        self.demote(node)
        self._crash(node)

    def _crash(self, node):
        victim = self._random.choice([node, self._manager()])
        time.sleep(self._random.uniform(0, 1))
        self.lab.kill(victim)
        self.lab.start(victim)

    def power_off(self, node):
        self.lab.kill(node)
        self._running.discard(node)

    def boot(self, node):
        self.lab.start(node)
        manager = self.lab.nodes[self._manager()]
        # The manual's remedy for a node whose managers have all changed. It is refused if the node needs none.
        known = (self.lab.nodes[node].disk / "flota/node.json").read_text()
        if not any(f"{self.lab.nodes[name].address}:" in known for name in self._managers & self._running) or (
            node not in self._managers and (self.lab.nodes[node].disk / "flota/raft").exists()
        ):
            with suppress(LabError):
                self._flota(node, "swarm", "join", manager.address)
        self._running.add(node)

    def snapshot(self, node):
        with suspended(self, node):
            _copy_disk(self.lab.nodes[node].disk / "flota", self._folder / node)
        self._snapshots.add(node)

    def restore(self, node):
        self.power_off(node)
        _retry(self._write)
        _copy_disk(self._folder / node, self.lab.nodes[node].disk / "flota")
        self._snapshots.discard(node)
        self.boot(node)

    def check(self):
        for check in (self._check_nodes, self._write, self._check_configs):
            _retry(check)

    def _write(self):
        number, managers = next(self._numbers), sorted(self._managers & self._running)
        self._flota(managers[number % len(managers)], "config", "create", f"c{number}", "-")
        self._configs.add(f"c{number}")

    def _check_nodes(self):
        for manager in self._managers & self._running:
            listed = self._flota(manager, "node", "ls", "--format", "{{.Hostname}}:{{.Status}}:{{.ManagerStatus}}")
            rows = [line.split(":") for line in listed.splitlines()]
            seen = f"{manager} lists {rows}, with the managers {self._managers} and {self._running} running"
            assert sorted(name for name, _, _ in rows) == sorted(self._members), seen
            for name, status, role in rows:
                assert status == "Ready" or name not in self._running, seen
                assert (role in ("Leader", "Reachable")) == (name in self._managers & self._running), seen
                assert not role or name in self._managers, seen

    def _check_configs(self):
        for manager in self._managers & self._running:
            stored = self._flota(manager, "--consistency", "stale", "config", "ls", "--format", "{{.Name}}").split()
            assert self._configs <= set(stored), f"{manager} lacks {self._configs - set(stored)}"
