"""What users are promised about their data, judged by what programs find on their disks.

Every program adds a row to each of its volumes twice a second.

1. Two programs of a service never run at once.
2. A program finds exactly the rows of its predecessors. After a promotion it may lack the last ones, but none from
   before the time that was stated for the copy.
3. Its volumes are of one moment.
4. The managers promote no copy while they know of a newer one.
5. Every row is on some disk in the end, unless a disk was lost.

See docs/reference/volume-copies.md.
"""

import asyncio
import math
import os
from collections import defaultdict

from flota.manager.clocks.clock import seconds
from flota.specs.task_states import is_release
from tests.simulation.orchestration.rules import BrokenRule


class Promises:
    """Checks the data guarantees. machines.py calls it in the same way as orchestration/promises.py."""

    def __init__(self, world):
        self._world = world
        self.programs = []
        self.promotions = self.moves = 0
        # `_written` maps each row to its machine. For each service, `_history` has the valid rows with their times, and
        # `_may_lack_from` has the time from which rows may be missing.
        self._written = {}
        self._history = defaultdict(list)
        self._may_lack_from = defaultdict(lambda: math.inf)
        self._files = []
        self._homes = {}
        # The time that was stated for each copy when it was recorded, on the event loop's clock, which never steps.
        self._taken_at = {}
        self._broken = []

    def close(self):
        for _, files in self._files:
            for file in files:
                os.close(file)

    def _break(self, what):
        self._broken.append(f"{what}, at {self._world.clock.now() % 10_000:.2f}")

    def started(self, program):
        name = program.task.service_annotations.name
        if all(mount.read_only for mount in program.task.spec.container.mounts):
            self.programs.append(program)
            return
        running = (one for one in self.programs if one.ended is None and one.task.service_id == program.task.service_id)
        # A release command works beside the replica, on the same node.
        if any(
            one.machine is not program.machine or is_release(one.task) == is_release(program.task) for one in running
        ):
            self._break(f"two writers of {name}")
        self.programs.append(program)
        if is_release(program.task):
            return
        written = (one for one in program.task.spec.container.mounts if not one.read_only)
        mounts = [one for one in written if not one.volume_driver.options]
        paths = [program.machine.volumes.mountpoint(mount.source) / "rows" for mount in mounts]
        if not paths:
            return
        first, *others = [path.read_text().split() if path.exists() else [] for path in paths]
        history, limit = self._history[name], self._may_lack_from.pop(name, math.inf)
        if any(other != first for other in others):
            self._break(f"the volumes of {name} are of different moments")
        elif first != [row for row, _ in history[: len(first)]]:
            self._break(f"{name} finds rows that are not its predecessors'")
        elif len(first) < len(history) and history[len(first)][1] < limit - 0.001:
            self._break(f"{name} finds an older state: {len(first)} of {len(history)} rows")
        del history[len(first) :]
        self._files.append((program, [os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT) for path in paths]))

    def stopped(self, program):
        """Any program may stop."""

    def check(self):
        """Check the volumes' homes. Called after every transaction."""
        for home in self._world.store.volume_homes:
            old, self._homes[home.id] = self._homes.get(home.id, home), home
            for copy in home.copies:
                self._taken_at.setdefault((home.id, copy.epoch, copy.serial), self._loop_time(seconds(copy.taken_at)))
            if home.promoted != old.promoted and home.epoch != old.epoch:
                taken_at = self._taken_at.get((home.id, home.promoted.epoch, home.promoted.serial), -math.inf)
                self.promotions += 1
                for name in home.writers:
                    self._may_lack_from[name] = min(self._may_lack_from[name], taken_at)
                if any((copy.epoch, copy.serial) > (home.promoted.epoch, home.promoted.serial) for copy in old.copies):
                    self._break(f"an older copy of {home.name} is promoted")
            elif home.epoch != old.epoch:
                self.moves += 1

    def _loop_time(self, stated):
        """Return when the leader's clock showed `stated`. A correction within MAX_SKEW may have moved it since."""
        age = self._world.clock.now() - stated
        return self._world.clock_read_at.get(stated, asyncio.get_running_loop().time() - age)

    async def watch(self):
        while not self._broken:
            await asyncio.sleep(0.5)
            for program, files in self._files:
                if program.ended is None and not program.machine.is_read_only:
                    self._write(program, files)
        raise BrokenRule(f"{self._broken[0]}\n{self._world.snapshot()}")

    def _write(self, program, files):
        row = str(len(self._written))
        for file in files:
            os.write(file, f"{row}\n".encode())
        self._written[row] = program.machine
        self._history[program.task.service_annotations.name].append((row, asyncio.get_running_loop().time()))

    def check_nothing_is_destroyed(self):
        kept = {row for path in self._world.folder.glob("*/volumes/*/_data/rows") for row in path.read_text().split()}
        if lost := self._written.keys() - kept:
            raise BrokenRule(f"{len(lost)} rows are on no disk")
