"""What the benchmark needs of an example, how it measures a step, and the steps that all examples share."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar, NamedTuple

from bench.notes import note
from bench.replication.results import Result
from bench.replication.swarm import MANAGERS, Swarm, wait_until
from bench.replication.writes import Writes
from flota.lab import LabError

_POWER_OFF_SECONDS = 5


class StepFailed(Exception):
    """A command of the guide did not do what the guide says."""


class Step(NamedTuple):
    """A row of the table. A `planned` step has a goal for its time without writes."""

    name: str
    run: Callable[[], None]
    planned: bool = False


class Example(ABC):
    """An example and its client in a lab. The client appends to the file `log` in the swarm's folder."""

    # The service of the members that hold the rows.
    service: ClassVar[str]
    # How often the steps call `Swarm.add_node`.
    spare_nodes: ClassVar[int]

    def __init__(self, swarm: Swarm) -> None:
        self.swarm = swarm
        self.writes = Writes(swarm.folder / "log")
        # Rows that an earlier step has lost, or has removed on purpose.
        self.written_off: set[int] = set()

    @abstractmethod
    def deploy(self) -> None:
        """Deploy the stack and start the client."""

    @abstractmethod
    def steps(self) -> list[Step]:
        """Return the steps in their order. Each also works alone."""

    @abstractmethod
    def primary(self) -> str:
        """Return the primary's slot, such as `postgres_pg.2`."""

    @abstractmethod
    def switch_over(self) -> None:
        """Make another member the primary."""

    @abstractmethod
    def is_whole(self) -> bool:
        """Whether all members run, and all replicas follow one primary."""

    @abstractmethod
    def stored_rows(self, member: str) -> set[int]:
        """Return the numbers of the rows that the member in a slot has."""

    def measure(self, step: Step) -> Result:
        """Run a step while the first member is a replica, wait for the recovery, and count the rows."""
        self.wait_until_whole()
        while (primary := self.primary()) == f"{self.service}.1":
            self.switch_over()
            self.wait_until_whole()
        start = time.time()
        try:
            step.run()
            self.wait_until_whole()
        except (TimeoutError, LabError, StepFailed) as error:
            note(str(error))
            recovered = False
        else:
            recovered = True
        end = time.time()
        lost = self._missing_rows() if recovered else set()
        self.written_off |= lost
        rows = len(self.writes.between(start, end))
        gap = round(self.writes.longest_gap(start, end), 1)
        return Result(step.planned, primary, rows, len(lost), gap, round(end - start), recovered)

    def wait_until_whole(self) -> None:
        """Wait until all members are ready and the client writes. Raises TimeoutError."""
        wait_until(self.is_whole, "not all members are ready")
        self.writes.wait_for_one()

    def node_of_primary(self) -> str:
        return self.swarm.nodes_of(self.service)[self.primary()]

    def drain(self) -> None:
        """Drain the primary's node, and make it active again. No node is free, so its members stop."""
        node = self.node_of_primary()
        self.swarm.flota("node", "update", "--availability", "drain", "--wait", node)
        self.writes.wait_for_one()
        self.swarm.flota("node", "update", "--availability", "active", node)

    def reboot(self) -> None:
        """Run a rolling reboot of the managers. A lab's reboot command only switches a node off, so start each."""
        lab = self.swarm.lab
        self.swarm.flota("node", "reboot", "--detach", *MANAGERS)
        waiting = set(MANAGERS)

        def all_have_booted() -> bool:
            for node in MANAGERS:
                if not lab.nodes[node].running:
                    lab.start(node)
                    waiting.discard(node)
            return not waiting

        wait_until(all_have_booted, "not every node has rebooted")

    def lose_node(self) -> None:
        """Kill the primary's node, and boot it only after the client has written again."""
        node = self.node_of_primary()
        self.swarm.lab.kill(node)
        self.writes.wait_for_one()
        self.swarm.lab.start(node)

    def cut_power(self) -> None:
        """Kill the managers at once, and boot them again. Unsynced writes survive in this machine's page cache."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.swarm.lab.kill, MANAGERS))
        time.sleep(_POWER_OFF_SECONDS)
        for node in MANAGERS:
            self.swarm.lab.start(node)

    def _missing_rows(self) -> set[int]:
        """Return the acknowledged rows that some member lacks, after the replicas have had time to apply them."""
        expected = set(self.writes.acknowledged()) - self.written_off
        time.sleep(1)
        missing: set[int] = set()
        for member in self.swarm.nodes_of(self.service):
            missing |= expected - self.stored_rows(member)
        return missing
