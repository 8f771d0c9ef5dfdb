"""Growth: when the rules of one network's virtual addresses are loaded while more and more tasks share the work. Pure.

A service that starts many tasks would have every task on its network load new rules at each of them. What is loaded
stays correct meanwhile: new tasks get no connections yet. A service that was removed can wait, too: most tasks that
would forget its address are its own, and end.
"""

from flota.overlay.load_balancing.rules import Balance, only_grows

# Seconds without a new task after which all are loaded: after the first news, and after more (managers collect the news
# of many tasks for up to 0.25 s, dispatcher/status.py); and the longest that the first of them waits.
QUIET = 0.2
QUIET_AGAIN = 0.4
LONGEST = 2.0


def may_wait(has: Balance, wanted: Balance) -> bool:
    """Whether what a task `has` stays correct: `wanted` only adds tasks to share the work, or removes services."""
    return only_grows({address: behind for address, behind in has.items() if address in wanted}, wanted)


class Growth:
    """Of one network. `note` every state that the network goes through."""

    def __init__(self) -> None:
        self._seen: Balance = {}
        # When something was first put off, and until when it is.
        self._since: float | None = None
        self._until = 0.0
        # Whether all tasks that had been looked at before the last `note` may wait, without another look.
        self.is_all = False

    @property
    def goes_on(self) -> bool:
        """Whether what may wait is to wait."""
        return self._since is not None

    def note(self, wanted: Balance, now: float) -> None:
        """How the network is now."""
        before, self._seen = self._seen, wanted
        if before != wanted:
            quiet = QUIET if self._since is None else QUIET_AGAIN
            self._since = now if self._since is None else self._since
            removes = wanted.items() <= before.items()
            self._until = min(now + (LONGEST if removes else quiet), self._since + LONGEST)
        if self._since is not None and now >= self._until:
            self._since = None
        self.is_all = self.goes_on and may_wait(before, wanted)
