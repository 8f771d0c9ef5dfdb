"""The frame of the table of problems: every row causes one problem in a real lab, and fixes it.

A row is a generator in a module of rows/. It causes the problem, yields, and then fixes it:

    @row("update-paused", "services", "paused", "is paused")
    def paused(scene):
        ...  # cause it
        problem = yield
        scene.run_fix(problem)

In between, the frame waits for the problem in `status`, in the metric and at a real receiver. Afterwards it waits until
the problem has cleared. The rows of one lab and stage run at the same time, so each must use objects of its own.
"""

import json
import re
import subprocess
import threading
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules

from prometheus_client.parser import text_string_to_metric_families

from flota.lab import Lab
from flota.manager.problems.catalogue import CODES
from flota.manager.problems.model import ADVICE
from flota.specs.problems import NO_LEADER_CODE
from tests.cluster.waiting import wait_until

# Managers and workers of each lab.
LABS = {
    "conditions": (1, 3),
    "services": (1, 1),
    "advice": (1, 3),
    "nodes": (1, 5),
    "managers": (3, 0),
    "controllers": (1, 0),
}
# Codes that no lab can cause → the test that covers them instead.
WITHOUT_ROW = {
    "build-stalled": "needs ten minutes: tests/unit/problems/test_stalled_build.py",
    "backup-damaged": "needs a weekly check: tests/unit/manager/test_backups.py",
    "backup-shrunk": "needs several scheduled backups: tests/unit/manager/test_backups.py",
    "check-failed": "needs a defect in a rule: tests/simulation/orchestration/test_problems.py",
    "port-no-backend": "tests/cluster/overlay/test_conditions.py and tests/unit/problems/test_rules.py",
    "manager-stalled": "needs a disk that hangs: tests/unit/problems/test_rules.py",
    "recovery-unfinished": "needs a lost swarm: tests/unit/manager/test_recovery.py",
    "protection-tunnels": "needs an older swarm with public addresses: tests/unit/problems/test_protections.py",
    "protection-volumes": "needs an older swarm: tests/released/test_second_release.py",
    "release-held": "needs a git server: tests/cluster/releases/test_stack_release.py",
    "rollback-failed": "needs several deploys: tests/cluster/releases/test_stack_release.py",
    "variable-unset": "needs an older swarm: tests/simulation/orchestration/test_commit_differences.py",
    "volume-only-copy-left": "needs the removal of a node: tests/simulation/volumes/test_forgotten_copies.py",
    "user-certificate-expires": "needs 45 minutes with the shortest certificate: tests/unit/problems/test_rules.py",
}
# A problem with a longer delay is only seen pending.
_MAX_DELAY = 120
_TIMEOUT = 240


@dataclass(frozen=True)
class Row:
    code: str
    lab: str
    # The name of the problem's object; empty = any.
    name: str
    # A regular expression that the problem's text contains.
    says: str
    stage: int
    steps: Callable[["Scene"], Generator]

    @property
    def is_active(self):
        return CODES[self.code].delay <= _MAX_DELAY

    @property
    def is_notified(self):
        return self.is_active and CODES[self.code].severity != ADVICE and self.code != NO_LEADER_CODE


_rows: list[Row] = []


def row(code, lab, name, says, stage=0):
    """Add a row to the table. The stages of a lab run one after the other."""

    def add(steps):
        _rows.append(Row(code, lab, name, says, stage, steps))
        return steps

    return add


def all_rows():
    for found in iter_modules([str(Path(__file__).with_name("rows"))]):
        import_module(f"{__package__}.rows.{found.name}")
    return _rows


class Scene:
    """A lab as its rows see it. `folder` is visible on all nodes."""

    def __init__(self, lab: Lab, folder: Path, messages: list[dict]):
        self.lab, self.nodes, self.folder, self.messages = lab, lab.nodes, folder, messages
        self._lock, self._listed, self._listed_at = threading.Lock(), [], 0.0

    def flota(self, *words, input=None, check=True):
        return self.nodes["m1"].exec(["flota", *words], input=input, check=check).stdout

    def service(self, name, *flags, script="exec sleep 1d", wait=True):
        """Create a service that runs a shell script."""
        quick = ("--stop-grace-period", "0s", "--update-monitor", "1s", "--restart-delay", "1s")
        self.flota(
            "service", "create", *["-d"] * (not wait), "--name", name, *quick, *flags, "busybox", "sh", "-c", script
        )

    def run_fix(self, problem, **placeholders):
        """Run the printed fix as it stands, on the node that it names. It must succeed."""
        node, command = re.fullmatch(r"(?:on (\S+): )?(.*)", problem["Advice"]).groups()
        for placeholder, value in placeholders.items():
            command = command.replace(placeholder, value)
        return self.nodes[node or "m1"].exec(["sh", "-c", command]).stdout

    def listed(self):
        """All problems in `status`. The rows share one call each second."""
        with self._lock:
            if time.monotonic() - self._listed_at > 1:
                # A call that fails during an election says nothing about the problems.
                with suppress(json.JSONDecodeError, subprocess.TimeoutExpired):
                    status = json.loads(self.flota("status", "--format", "json", check=False))
                    self._listed = [*status["Attention"], *status["Advice"]]
                self._listed_at = time.monotonic()
            return self._listed

    def series(self):
        """The labels of `flota_problems` on all managers."""
        found = []
        for node in (node for name, node in self.nodes.items() if name.startswith("m") and node.running):
            page = node.exec(["busybox", "wget", "-qO-", "http://127.0.0.1:9323/metrics"], check=False).stdout
            own = "".join(line for line in page.splitlines(keepends=True) if line.startswith("flota_problems{"))
            found += [sample.labels for family in text_string_to_metric_families(own) for sample in family.samples]
        return found

    def play(self, row: Row):
        """Run one row from its cause to its end."""

        def listed():
            return [
                one
                for one in self.listed()
                if one["Code"] == row.code and row.name in ("", one["Name"]) and re.search(row.says, one["What"])
            ]

        def ripe():
            return [one for one in listed() if one["State"] == "active" or not row.is_active]

        def measured():
            return any((one["code"], one["name"]) == (row.code, problem["Name"]) for one in self.series())

        def notified():
            return any(re.search(row.says, one["message"]) for one in list(self.messages))

        def wait(check, what):
            try:
                return wait_until(check, f"{row.code} {what}", _TIMEOUT, step=0.5)
            except AssertionError as error:
                raise AssertionError("\n".join([str(error), *(one["What"] for one in self.listed())])) from None

        steps = row.steps(self)
        next(steps)
        problem = wait(ripe, "is in status")[0]
        if row.code != NO_LEADER_CODE:
            wait(measured, "is in the metric")
        if row.is_notified:
            wait(notified, "reaches the receiver")
        print(f"{row.code}: {problem['What']}  → {problem['Advice']}")
        with suppress(StopIteration):
            steps.send(problem)
        wait(lambda: not listed(), "clears")
