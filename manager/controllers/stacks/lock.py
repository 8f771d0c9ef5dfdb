"""The deploy lock, which allows one exclusive run per stack at a time.

The lock is `StackRun.exclusive` of the run that the Stack object names.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from flota.manager.clocks.clock import Clock
from flota.manager.store import Store, Transaction
from flota.specs.messages.diagnostics import Wording, write_field
from flota.specs.stacks.stack_releases import Event, next_state
from flota.v1.stack_pb2 import StackRun

# Seconds for which a run still counts as followed after its client disconnects, to allow reconnecting to a new leader.
_RECONNECT_SECONDS = 5.0


class Followers:
    """Tracks the runs that clients are watching. A new run may preempt a waiting run that no client watches."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store, self._clock = store, clock
        self._open: Counter[str] = Counter()
        self._last_seen: dict[str, float] = {}

    @contextmanager
    def following(self, run_id: str) -> Iterator[None]:
        self._open[run_id] += 1
        try:
            yield
        finally:
            self._open -= Counter([run_id])
            self._seen(run_id)

    def is_followed(self, run_id: str) -> bool:
        if run_id not in self._last_seen:
            # The run's client may still be reconnecting after a failover.
            self._seen(run_id)
        return run_id in self._open or self._clock.now() < self._last_seen[run_id] + _RECONNECT_SECONDS

    def _seen(self, run_id: str) -> None:
        self._last_seen = {id: at for id, at in self._last_seen.items() if self._store.stack_runs.get(id) is not None}
        self._last_seen[run_id] = self._clock.now()


def exclusive_run(tables: Store | Transaction, name: str) -> StackRun | None:
    stack = tables.stacks.by_name(name)
    run = tables.stack_runs.get(stack.run_id) if stack is not None else None
    return run if run is not None and run.exclusive else None


def locked_by(tables: Store | Transaction, name: str, followers: Followers) -> str:
    """Return the holder of the stack's deploy lock, or "" if a new run may start."""
    run = exclusive_run(tables, name)
    if run is not None and (not run.waiting or (_keeps_its_turn(run) and followers.is_followed(run.id))):
        return run.started_by
    return ""


def _keeps_its_turn(run: StackRun) -> bool:
    """Whether a waiting run blocks the next run, provided that a client follows it."""
    return not run.detach and next_state(run.release.state, Event.NEW_COMMIT) is None


def drop_changes(tx: Transaction, run: StackRun) -> None:
    """Discard the run's remaining changes. Mutates `run`."""
    for batch in filter(None, map(tx.stack_batches.get, run.batch_ids)):
        tx.remove(batch)
    del run.batch_ids[:]
    run.position, run.waiting = 0, False


def finish(tx: Transaction, run: StackRun, failure: Wording = "") -> None:
    """Mark the run as finished and release its lock. Mutates `run`."""
    drop_changes(tx, run)
    run.exclusive, run.finished = False, True
    write_field(run, "failure", failure)
