"""Records which loops of the leader keep raising exceptions, for the list of problems. Nothing here is stored."""

from dataclasses import dataclass

import structlog

from flota.base.background import reason

_log = structlog.get_logger("leader")


@dataclass(frozen=True)
class Failure:
    """Consecutive exceptions of a loop, or of one key of a KeyedController. `subject` is empty for a whole loop."""

    loop: str
    subject: str
    count: int
    reason: str


class LoopHealth:
    """The current failures of one manager's loops."""

    def __init__(self) -> None:
        self._failures: dict[tuple[str, str], Failure] = {}

    def failed(self, loop: str, subject: str, error: BaseException) -> int:
        """Log and count an exception. Returns the number of consecutive ones."""
        previous = self._failures.get((loop, subject))
        count = previous.count + 1 if previous else 1
        self._failures[loop, subject] = Failure(loop, subject, count, reason(error))
        _log.error("a loop of the leader failed", loop=loop, subject=subject, failures=count, exc_info=error)
        return count

    def recovered(self, loop: str, subject: str) -> None:
        self._failures.pop((loop, subject), None)

    def clear(self) -> None:
        self._failures.clear()

    def failures(self) -> list[Failure]:
        return list(self._failures.values())
