"""Decides when to reload a network's virtual address rules while a service scales up. Pure.

Without pacing, every task on the network would reload its rules for each new backend. The loaded rules stay correct
during the delay; new tasks just get no connections yet. The removal of a service can wait too, because most of the
affected tasks belong to that service and are stopping.
"""

from flota.overlay.desired.virtual_addresses import Balance, differing, only_grows

# A reload waits QUIET seconds after the first change, and QUIET_AGAIN seconds after each further change. The total
# delay is at most LONGEST seconds. Managers batch task updates for up to 0.25 s (dispatcher/status.py).
QUIET = 0.2
QUIET_AGAIN = 0.4
LONGEST = 2.0
_FEW_TASKS, _REST_PER_TASK = 20, 0.003


def rest_after(tasks: int) -> float:
    """Seconds between an update of so many tasks and the next one, so that a burst of changes shares transactions."""
    return min(QUIET, max(0, tasks - _FEW_TASKS) * _REST_PER_TASK)


def may_wait(has: Balance, wanted: Balance) -> bool:
    """Whether the loaded rules `has` stay correct, because `wanted` only adds backends or removes services."""
    changed = {address: wanted[address] for address in differing(has, wanted) if address in wanted}
    return only_grows({address: has[address] for address in changed if address in has}, changed)


class Growth:
    """The reload delay of one network. Call `note` with every new desired state."""

    def __init__(self) -> None:
        self._seen: Balance = {}
        # The start and the end of the current delay.
        self._since: float | None = None
        self._until = 0.0
        # Whether the latest change can be deferred for every task whose rules were already checked
        # (Balancer.is_checked).
        self.is_all = False

    @property
    def goes_on(self) -> bool:
        """Whether a delay is in progress."""
        return self._since is not None

    def note(self, wanted: Balance, now: float) -> None:
        """Record the network's current desired state, and start, extend or end the delay."""
        before, self._seen = self._seen, wanted
        if before != wanted:
            quiet = QUIET if self._since is None else QUIET_AGAIN
            self._since = now if self._since is None else self._since
            removes = wanted.items() <= before.items()
            self._until = min(now + (LONGEST if removes else quiet), self._since + LONGEST)
        if self._since is not None and now >= self._until:
            self._since = None
        self.is_all = self.goes_on and may_wait(before, wanted)
