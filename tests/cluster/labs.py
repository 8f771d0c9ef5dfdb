"""Labs for tests, with names that identify the test process."""

import itertools
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from flota.lab import Lab, cgroups, kernel, layout, machine
from flota.lab.lab import LabNode
from tests.cluster import forking
from tests.runner import cpu

type Run = Callable[[Sequence[str], str | None, float | None], subprocess.CompletedProcess[str]]

# The name prefix of this process's labs.
PREFIX = f"t{os.getpid()}-"
# Nodes remove unused images when less than 15 % of their disk is free.
_MIN_FREE_SHARE = 0.17
_numbers = itertools.count(1)


def lab_name() -> str:
    """Return a lab name that no other running test uses."""
    return f"{PREFIX}{next(_numbers)}"


def lab_up(managers: int, workers: int, *, forked: bool = True, **options: object) -> Lab:
    """Call Lab.up with a unique name."""
    lab = Lab.up(lab_name(), managers, workers, forked=forked, **options)  # type: ignore[arg-type]
    fork_commands(lab)
    if forked and not options.get("command"):
        fork_reboots(lab)
    return lab


class SharedLab:
    """A lab that runs from the first to the last test that uses the session's `fixture`: an idle lab costs CPU time."""

    def __init__(self, fixture: str, managers: int, workers: int) -> None:
        self._fixture = fixture
        self._size = managers, workers
        self._lab: Lab | None = None

    @contextmanager
    def used_by(self, test: pytest.Item) -> Iterator[Lab]:
        self._lab = self._lab or lab_up(*self._size)
        yield self._lab
        if test is [item for item in test.session.items if self._fixture in getattr(item, "fixturenames", ())][-1]:
            self.close()

    def close(self) -> None:
        if self._lab is not None:
            self._lab.down()
            self._lab = None


@contextmanager
def quick_starts() -> Iterator[None]:
    """Give the nodes quick_start/sitecustomize.py during the block, unless the test has its own PYTHONPATH."""
    environment, default = machine.environment, {"PYTHONPATH": str(Path(__file__).with_name("quick_start"))}
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(machine, "environment", lambda python="": default | environment(python))
        yield


def _runs_this_release(node: LabNode) -> bool:
    return layout.interpreter(node.disk) in ("", f"{sys.prefix}/bin/python")


def fork_reboots(lab: Lab) -> None:
    """Fork the daemon of a node that `Lab.start` boots, unless the node runs another release."""
    lab._boot = partial(_boot_again, lab)  # type: ignore[method-assign]


def _boot_again(lab: Lab, names: Sequence[str]) -> None:
    forked = all(_runs_this_release(lab.nodes[name]) for name in names)
    with lab._launcher(forked) as boot:
        Lab._boot(lab, names, boot, forked=forked)


def _launch(*arguments: Any, execute: Callable[..., Any] = machine.Launcher.start) -> Any:
    """Start a lab's launcher. Only a new interpreter loads a test's sitecustomize.py from PYTHONPATH."""
    return execute(*arguments) if "PYTHONPATH" in os.environ else forking.launch(*arguments)


def fork_commands(lab: Lab) -> None:
    """Make the lab's nodes fork their `flota` commands from a process that has already imported flota."""
    for node in lab.nodes.values():
        node.run = partial(_run, node, node.run)  # type: ignore[method-assign]


def _run(
    node: LabNode, run: Run, argv: Sequence[str], input: str | None, timeout: float | None
) -> subprocess.CompletedProcess[str]:
    """Like LabNode.run, but fork `flota`: tests run hundreds of commands, and imports take most of their time."""
    command, variables = list(argv), node.variables()
    if command[0] == "env":
        assignments = list(itertools.takewhile(lambda word: "=" in word, command[1:]))
        variables.update(dict(word.split("=", 1) for word in assignments))
        del command[: 1 + len(assignments)]
    if command[:1] == [f"{sys.prefix}/bin/flota"] or (command[:1] == ["flota"] and _runs_this_release(node)):
        return forking.run("flota.cli", command, input, timeout, variables, node.pid)
    return run(argv, input, timeout)


def _cpu_seconds() -> float:
    """Return the CPU seconds of all labs that this process has had, including removed ones."""
    for tree in _ACCOUNTING_TREES:
        groups = tree.path / layout.CGROUP
        for group in {*groups.glob(f"{PREFIX}*"), *(groups / name for name in _claimed.copy())}:
            with suppress(OSError):
                if tree.unified:
                    _cpu_by_lab[group.name] = int((group / "cpu.stat").read_text().split()[1]) / 1e6
                else:
                    _cpu_by_lab[group.name] = int((group / "cpuacct.usage").read_text()) / 1e9
    return sum(_cpu_by_lab.values()) + sum(_cpu_of_removed_labs)


def _claim(name: str, *arguments: Any, claim: Callable[..., layout.Plan] = layout.claim) -> layout.Plan:
    """layout.claim, which also puts the lab's disks in memory if its nodes would remove images from the host's disk."""
    plan = claim(name, *arguments)
    _claimed.add(name)
    usage = shutil.disk_usage(layout.STATE.parent)
    if usage.free < _MIN_FREE_SHARE * usage.total:
        (layout.STATE / name).mkdir(parents=True)
        kernel.mount("tmpfs", layout.STATE / name, "tmpfs", 0, "mode=755,size=32g")
    return plan


def detach_memory_disks(lab: Lab) -> None:
    """Undo the mount of `_claim`, if there is one, so that the lab's folder can be removed."""
    if (layout.STATE / lab.name).is_mount():
        kernel.detach(str(layout.STATE / lab.name))


def _down(lab: Lab, down: Callable[[Lab], None] = Lab.down) -> None:
    """Lab.down, after a last reading of the lab's CPU time."""
    _cpu_seconds()
    detach_memory_disks(lab)
    down(lab)
    # The labs of earlier releases have fixed names, which a later lab may have again.
    _claimed.discard(lab.name)
    _cpu_of_removed_labs.append(_cpu_by_lab.pop(lab.name, 0))


_ACCOUNTING_TREES = [tree for tree in cgroups.hierarchies() if tree.unified or "cpuacct" in tree.options.split(",")][:1]
_claimed: set[str] = set()
_cpu_by_lab: dict[str, float] = {}
_cpu_of_removed_labs: list[float] = []
machine.Launcher.start = staticmethod(_launch)  # type: ignore[method-assign,assignment]
layout.claim = _claim  # type: ignore[assignment]
Lab.down = _down  # type: ignore[assignment]
cpu.other_sources.append(_cpu_seconds)
