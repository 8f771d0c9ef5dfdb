"""Freezes containers for a limited time. Blocks.

Three processes can end a freeze, so that any two may die: this process, each container's watchdog at the deadline
(runtime/execution/watchdog_program.py), and the worker when this process has exited.
"""

import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from flota.base.files import path_checks
from flota.base.monotonic_event import MonotonicEvent
from flota.worker.runtime.execution.watchdog_program import is_all_frozen, now, set_frozen, write_deadline

_POLL = 0.001


class Freeze:
    """A freeze of several containers for at most `budget` seconds. Methods raise OSError.

    `containers` are pairs of a cgroup and the path of a deadline file. The path is "" for a container that a user has
    paused, which is neither frozen nor thawed here. `thawed` is called once, from any thread, as soon as the containers
    run again.
    """

    def __init__(self, containers: Sequence[Sequence[str]], budget: float, thawed: Callable[[], None]) -> None:
        self.seconds = 0.0
        self._groups = [group for group, _ in containers]
        self._ours = [(group, file) for group, file in containers if file]
        self._budget = budget
        self._thawed = thawed
        self._lock = threading.Lock()
        self._is_over = False
        self._began = now()
        self._ending = MonotonicEvent()

    def begin(self) -> bool:
        """Freeze the containers, and return whether all their processes were frozen within the budget."""
        with self._lock:
            if self._ours:
                threading.Thread(target=self._end_in_time, name="freeze").start()
            for group, file in self._ours:
                # The container may have ended.
                with suppress(FileNotFoundError):
                    write_deadline(file, self._began + self._budget)
                    set_frozen(group, True)
        while not self.holds():
            with self._lock:
                if self._is_over or now() > self._began + self._budget:
                    return False
                # On cgroup v1, a process that was busy in the kernel is frozen only by a repeated request.
                for group, _ in self._ours:
                    with suppress(FileNotFoundError):
                        set_frozen(group, True)
            time.sleep(_POLL)
        return True

    def holds(self) -> bool:
        """Whether all containers are still frozen and the deadline has not passed."""
        is_late = bool(self._ours) and now() >= self._began + self._budget
        return not is_late and not self._is_over and all(map(_is_frozen, self._groups))

    def end(self) -> None:
        """Thaw the containers. Idempotent."""
        self._ending.set()
        with self._lock:
            if self._is_over:
                return
            self._is_over = True
            for group, file in self._ours:
                with suppress(FileNotFoundError):
                    set_frozen(group, False)
                    os.unlink(file)
            self.seconds = now() - self._began if self._ours else 0.0
            self._thawed()

    def _end_in_time(self) -> None:
        if not self._ending.wait(self._budget):
            self.end()


def _is_frozen(group: str) -> bool:
    try:
        return is_all_frozen(group)
    except FileNotFoundError:
        # The container's and the stack's cgroups may have been removed, but their parent must still exist.
        if not path_checks.is_dir(os.path.dirname(os.path.dirname(group))):
            raise
        return True
