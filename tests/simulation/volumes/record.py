"""An independent record of what users did and programs wrote, against which a recovery is judged.

It knows nothing of lineages, epochs or timestamps. Every row is unique, so rows alone identify a volume's data.
"""

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass, field

from tests.simulation.orchestration.rules import BrokenRule

# A recovery may lose the state changes of at most this many seconds before the disaster.
MAX_STATE_LOSS = 60.0
DAY = 86400


def now():
    return asyncio.get_running_loop().time()


def rows_in(data):
    return (data / "rows").read_text().split() if (data / "rows").exists() else []


@dataclass
class Branch:
    """A service's data from one decision of the user to the next: a deploy, a new volume, a restore or its undoing."""

    volume: str
    rows: list[str]
    # The rows that were written on this branch.
    written: set[str] = field(default_factory=set)
    given_up_at: float = math.inf

    def has(self, volume, rows):
        return volume == self.volume and rows == self.rows[: len(rows)]


class Record:
    """Takes the place of promises.py in a world. Each program writes a row at its start, and then every second."""

    def __init__(self, world):
        self.programs, self._writers, self._count = [], [], 0
        self.branches = defaultdict(list)
        # For each acknowledged change: its time, and a predicate that tells whether a state contains the change.
        self.changes = []
        # `found` has the rows that each service's last task found. `runs` has each job's programs, grouped by run.
        self.found, self.runs = {}, defaultdict(lambda: defaultdict(list))
        self.is_lost = False

    def started(self, program):
        self.programs.append(program)
        name = program.task.service_annotations.name
        if name not in self.branches:
            self.runs[name][program.started // DAY if name.startswith("daily") else 0].append(program)
            return
        [mount] = program.task.spec.container.mounts
        data = program.machine.volumes.mountpoint(mount.source)
        self.found[name] = mount.source, rows_in(data)
        if self.is_lost:
            return
        branches = self.branches[name]
        [*_, branch] = (one for one in branches if (one.volume, one.rows) == (mount.source, rows_in(data)))
        self._writers.append((program, data, branch))
        self._write(data, branch)

    async def watch(self):
        while True:
            await asyncio.sleep(1)
            for program, data, branch in self._writers:
                if program.ended is None:
                    self._write(data, branch)

    def _write(self, data, branch):
        self._count += 1
        with (data / "rows").open("a") as file:
            file.write(f"{self._count}\n")
        branch.rows.append(str(self._count))
        branch.written.add(str(self._count))

    def _ignore(self, *_):
        """Only recoveries are judged."""

    stopped = check = close = _ignore

    def check_state(self, state):
        """Return the age in seconds of the oldest change that `state` lacks. Raise BrokenRule above the limit."""
        loss = now() - next((at for at, is_in in self.changes if not is_in(state)), now())
        if loss > MAX_STATE_LOSS:
            raise BrokenRule(f"the state lacks the changes of {loss:.0f} s")
        return loss

    def check_runs(self):
        for name, runs in self.runs.items():
            if name.endswith("once") and any(len(programs) > 1 for programs in runs.values()):
                raise BrokenRule(f"an at-most-once run of {name} was repeated")

    def check_data(self, service, volume, rows, backups, survivors, lost_at):
        """Judge the data that a service gets. `backups` and `survivors` are pairs of a volume's name and rows."""
        in_use = []
        proofs = [*backups, *(one for one in survivors if one[0] == volume)]
        for branch in reversed(self.branches[service]):
            if lost_at - branch.given_up_at <= MAX_STATE_LOSS:
                in_use.append(branch)
            # A decision of the last minute may be lost, unless data that was written after it has survived.
            if any(found[-1] in branch.written for _, found in proofs if found):
                break
        if not (own := [one for one in in_use if one.has(volume, rows)]):
            raise BrokenRule(f"{service} gets data that was given up: {volume} up to row {rows[-1:]}")
        found = [(volume, rows), *backups, *survivors]
        newest = min(max(len(one[1]) for one in found if branch.has(*one)) for branch in own)
        if len(rows) < newest:
            raise BrokenRule(f"{service} gets older data than has survived: {len(rows)} of {newest} rows of {volume}")
