"""The log of a client that writes numbered rows. Each line has the time of an acknowledgement and the row's number."""

from itertools import pairwise
from pathlib import Path

from bench.replication.swarm import wait_until


class Writes:
    def __init__(self, log: Path) -> None:
        self._log = log
        log.touch()

    def acknowledged(self) -> dict[int, float]:
        """Return the time of each acknowledged row, by its number."""
        lines = self._log.read_text().split("\n")[:-1]
        return {int(number): float(at) for at, number in map(str.split, lines)}

    def wait_for_one(self) -> None:
        """Wait until a row that is sent from now on is acknowledged. Raises TimeoutError."""
        # One acknowledgement may have been on its way already.
        wanted = len(self.acknowledged()) + 2
        wait_until(lambda: len(self.acknowledged()) >= wanted, "the client cannot write")

    def between(self, start: float, end: float) -> list[float]:
        """Return the times of the acknowledgements in a period."""
        return [at for at in self.acknowledged().values() if start < at < end]

    def longest_gap(self, start: float, end: float) -> float:
        """Return the longest part of a period without an acknowledgement, in seconds."""
        return max(later - earlier for earlier, later in pairwise([start, *self.between(start, end), end]))
