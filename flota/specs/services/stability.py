"""Decides when a wait for several services is over: all are stable, one has failed, or nothing moves. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from flota.specs.services.convergence import Convergence, Progress
from flota.specs.services.service_tasks import is_idle
from flota.specs.syntax.units import NANO, format_duration
from flota.v1.volume_moves import MOVES_TO

# A global service without any task after this time has no suitable node.
_NO_NODE_SECONDS = 3.0
_SHORTEST_WAIT = 0.1


class Stuck(Exception):
    """The services will not converge; the message is for the user."""

    def __init__(self, reason: str, task_id: str = "", advice: Sequence[str] = ()) -> None:
        """`task_id` is the task whose logs may explain it; `advice` says what the user can do."""
        super().__init__(reason)
        self.task_id, self.advice = task_id, advice


class Observer(Protocol):
    """Gets the progress at each check."""

    def show(self, name: str, progress: Progress, seconds_left: float | None) -> None: ...

    def note(self, text: str) -> None: ...


class Stability:
    """One wait. The caller keeps `services` up to date, and calls `check` after changes and after `next_check`."""

    def __init__(self, services: Mapping[str, Convergence], now: float, stall_timeout: float | None) -> None:
        """The wait fails after `stall_timeout` seconds without progress, plus an update's own delays; None = never."""
        self._services = services
        self._stall_timeout = stall_timeout
        self._start = now
        # Since when each service has been ready, and when those that are ready now will count as stable.
        self._since: dict[str, float] = {}
        self._dues: list[float] = []
        # The last progress, and its time.
        self._snapshot: object = None
        self._moved = now
        # Extra time for an update's own delays.
        self._pause = 0.0

    @property
    def counting_down(self) -> bool:
        """Whether a service is ready, but not stable yet."""
        return bool(self._dues)

    def next_check(self, now: float) -> float | None:
        """Seconds until a time limit must be checked; None = no limit is pending."""
        dues = list(self._dues)
        if now < self._start + _NO_NODE_SECONDS:
            dues.append(self._start + _NO_NODE_SECONDS)
        if self._stall_timeout is not None:
            dues.append(max(now + _SHORTEST_WAIT, self._moved + self._stall_timeout + self._pause))
        return max(0.0, min(dues) - now) if dues else None

    def check(self, now: float, observer: Observer | None = None) -> bool:
        """True when all services are stable by their last reports; then see `to_confirm`. Raises Stuck."""
        stable = True
        left: list[tuple[Convergence, Progress]] = []
        self._dues.clear()
        for service_id, convergence in self._services.items():
            name = convergence.service.spec.annotations.name
            progress = convergence.progress()
            remaining = None
            if progress.converged:
                since = self._since.setdefault(service_id, now)
                remaining = 0.0 if convergence.is_job else max(0.0, since + convergence.monitor - now)
                if remaining:
                    self._dues.append(now + remaining)
            else:
                self._since.pop(service_id, None)
                left.append((convergence, progress))
            if self._has_no_node(convergence, progress, now):
                if observer is not None:
                    observer.note(f"{name}: no node takes its tasks now; they start when one does")
                continue
            if observer is not None:
                observer.show(name, progress, remaining)
            if progress.failure:
                reason = f"service {name} does not converge: {progress.failure}"
                raise Stuck(reason, progress.failed_task_id, convergence.advice())
            stable = stable and remaining == 0
        if not stable:
            self._check_stalled(left, now)
        return stable

    def to_confirm(self) -> list[str]:
        """The tasks that their nodes have to confirm as running before the wait reports success."""
        return [id for convergence in self._services.values() for id in convergence.to_confirm()]

    def doubt(self, task_ids: Collection[str]) -> None:
        """These tasks were not confirmed. Their services wait for an answer or a replacement, and are watched again."""
        for service_id, convergence in self._services.items():
            if own := convergence.tasks.keys() & task_ids:
                convergence.doubted |= own
                self._since.pop(service_id, None)

    def _has_no_node(self, convergence: Convergence, progress: Progress, now: float) -> bool:
        waiting = not (progress.converged or progress.failure or progress.wanted or is_idle(convergence.service))
        return waiting and not convergence.updating and now - self._start >= _NO_NODE_SECONDS

    def _check_stalled(self, left: list[tuple[Convergence, Progress]], now: float) -> None:
        # The end of a canary is progress, though no replica shows it yet.
        snapshot = [
            (each.service.id, each.service.gate.stage, [(line.place, line.state) for line in progress.lines])
            for each, progress in left
        ]
        # Copying a volume takes as long as it takes; a move that fails changes the note.
        copies = any(MOVES_TO in line.note for _, progress in left for line in progress.lines)
        if snapshot != self._snapshot or not left or copies:
            self._snapshot, self._moved = snapshot, now
        self._pause = max((each.pause for each, _ in left), default=0.0)
        if self._stall_timeout is not None and left and now - self._moved >= self._stall_timeout + self._pause:
            reasons = "; ".join(f"service {each.service.spec.annotations.name}: {each.standing()}" for each, _ in left)
            since = format_duration(round(self._stall_timeout * NANO))
            raise Stuck(f"nothing has moved for {since}, so the wait is over: {reasons}")
