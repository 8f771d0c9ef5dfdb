"""A pytest plugin that runs the collected tests once unchanged, and then against each mutant.

Every run is a fork of the process that has collected the tests, so it imports nothing and leaves no state behind.
"""

import json
import os
import re
import resource
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, NamedTuple

import pytest
from _pytest.runner import runtestprotocol

from tests.mutation.mutants import Mutant
from tests.mutation.switch import Switch

# A mutant can cause an endless loop that allocates.
_MAX_MEMORY = 4 << 30


class Baseline(NamedTuple):
    """A test that passes without a mutant."""

    item: pytest.Item
    seconds: float
    cpu_seconds: float
    reached: set[int]


def _mounts_below(folder: Path) -> list[Path]:
    escaped = (line.split(b" ")[4] for line in Path("/proc/self/mountinfo").read_bytes().splitlines())
    points = (re.sub(rb"\\([0-7]{3})", lambda octal: bytes([int(octal[1], 8)]), point) for point in escaped)
    return [point for point in map(Path, map(os.fsdecode, points)) if folder in point.parents]


def _succeeds_in_fork(work: Callable[[], bool], folder: Path) -> bool:
    pid = os.fork()
    if not pid:
        status = 1
        try:
            os.setpgrp()
            status = 0 if work() else 1
        finally:
            os._exit(status)
    try:
        return os.waitpid(pid, 0)[1] == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        # The next run must be able to empty the folder, or its tests fail and its mutant counts as caught.
        while mounts := _mounts_below(folder):
            subprocess.run(["umount", "--lazy", min(mounts)], check=True)


def _passes(item: pytest.Item, following: pytest.Item | None) -> bool:
    return not any(report.failed for report in runtestprotocol(item, log=False, nextitem=following))


def _likeliest_first(tests: Sequence[Baseline], mutant: Mutant) -> list[Baseline]:
    """Order the tests so that all files get equal time, and those of the mutant's package ten times as much."""
    spent = defaultdict(float)
    rank = {}
    for test in sorted(tests, key=lambda test: test.cpu_seconds):
        file = test.item.path
        spent[file] += test.cpu_seconds if mutant.file.parent.name in file.parts else 10 * test.cpu_seconds
        rank[test.item] = spent[file]
    return sorted(tests, key=lambda test: rank[test.item])


class Trials:
    """`budget` is the CPU seconds of tests after which a mutant counts as a survivor."""

    def __init__(self, switch: Switch, budget: float) -> None:
        self._switch = switch
        self._budget = budget
        self.caught = set()

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        folder = Path(session.config.option.basetemp).resolve()
        with TemporaryFile("w+") as record:
            if session.testsfailed or not _succeeds_in_fork(partial(self._record, session.items, record), folder):
                pytest.exit("the tests do not run without a mutant", 1)
            record.seek(0)
            rows = map(json.loads, record)
            tests = [Baseline(session.items[number], wall, cpu, set(reached)) for number, wall, cpu, reached in rows]
        for index, mutant in enumerate(self._switch.mutants):
            candidates = _likeliest_first([test for test in tests if index in test.reached], mutant)
            if _succeeds_in_fork(partial(self._survives, index, candidates), folder):
                print(f"survives: {mutant} (reached by {len(candidates)} tests)", flush=True)
            else:
                self.caught.add(mutant)
        return True

    def _record(self, items: Sequence[pytest.Item], record: IO[str]) -> bool:
        for number, (item, following) in enumerate(zip_longest(items, items[1:])):
            self._switch.reached.clear()
            started, cpu_at_start = time.monotonic(), time.process_time()
            if _passes(item, following):
                costs = time.monotonic() - started, time.process_time() - cpu_at_start
                print(json.dumps([number, *costs, list(self._switch.reached)]), file=record, flush=True)
            else:
                print(f"fails without a mutant, and is left out: {item.nodeid}", flush=True)
        return True

    def _survives(self, index: int, tests: Sequence[Baseline]) -> bool:
        self._switch.active = index
        resource.setrlimit(resource.RLIMIT_DATA, (_MAX_MEMORY, _MAX_MEMORY))
        deadline = time.process_time() + self._budget
        for test, following in zip_longest(tests, tests[1:]):
            if time.process_time() > deadline:
                break
            # A test that hangs would fail by its timeout. These signals end the process sooner.
            signal.setitimer(signal.ITIMER_REAL, 20 + 10 * test.seconds)
            signal.setitimer(signal.ITIMER_VIRTUAL, 5 + 5 * test.cpu_seconds)
            if not _passes(test.item, following and following.item):
                return False
        return True
