"""The deploy lock, which allows one exclusive run per stack at a time.

The Stack object arbitrates between runs. A client that deploys a large stack itself uses a config named STACK.deploying
as its lock. An exclusive run also holds that config, and waits while a client holds it.
"""

import copy
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from flota.manager.clocks.clock import Clock, seconds
from flota.manager.store import Store, Transaction
from flota.specs.stacks.stack_records import RECORD
from flota.specs.stacks.stack_releases import Event, next_state
from flota.stacks.records import BEAT, HOLDER, LEASE_SECONDS, TURN, record_name
from flota.stacks.translation.names import NAMESPACE
from flota.v1.objects_pb2 import Config
from flota.v1.stack_pb2 import StackRun

_RUN = "flota.stack.run"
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


def locked_by(tables: Store | Transaction, name: str, followers: Followers, now: float) -> str:
    """Return the holder of the stack's deploy lock, or "" if a new run may start."""
    run = exclusive_run(tables, name)
    if run is not None and (not run.waiting or (_keeps_its_turn(run) and followers.is_followed(run.id))):
        return run.started_by
    config = clients_lock(tables, name)
    if config is None:
        return ""
    renewed_at = seconds(config.meta.updated_at)
    # A config's timestamp can be in the future after the clock was set back.
    since = max(renewed_at if renewed_at < now + LEASE_SECONDS else 0.0, tables.waits_restart_at)
    return holder_of(config) if now < since + LEASE_SECONDS else ""


def _keeps_its_turn(run: StackRun) -> bool:
    """Whether a waiting run blocks the next run, provided that a client follows it."""
    return not run.detach and next_state(run.release.state, Event.NEW_COMMIT) is None


def clients_lock(tables: Store | Transaction, name: str) -> Config | None:
    """Return the lock if a client holds it, and not a run."""
    config = _lock(tables, name)
    return config if config is not None and _RUN not in config.spec.annotations.labels else None


def holder_of(config: Config) -> str:
    return config.spec.annotations.labels.get(HOLDER) or "another user"


def _lock(tables: Store | Transaction, name: str) -> Config | None:
    config = tables.configs.by_name(record_name(name, "deploying"))
    if config is None:
        return None
    labels = config.spec.annotations.labels
    return config if labels.get(RECORD) == TURN and labels.get(NAMESPACE, name) == name else None


def hold(tx: Transaction, run: StackRun, now: float) -> None:
    """Take or renew the lock for `run`."""
    name, held = record_name(run.stack, "deploying"), _lock(tx, run.stack)
    if held is None and tx.configs.by_name(name) is not None:
        # A user's own config has the name, so no client can lock this stack either.
        return
    config = Config(id=run.id) if held is None else copy.deepcopy(held)
    config.spec.annotations.name, config.spec.data = name, b"turn"
    config.spec.annotations.labels.update(
        {NAMESPACE: run.stack, RECORD: TURN, HOLDER: run.started_by, _RUN: run.id, BEAT: f"{now:.3f}"}
    )
    (tx.create if held is None else tx.update)(config)


def release(tx: Transaction, run: StackRun) -> None:
    """Release the lock. Mutates `run`."""
    run.exclusive = False
    held = _lock(tx, run.stack)
    if held is not None and held.spec.annotations.labels.get(_RUN) == run.id:
        tx.remove(held)


def drop_changes(tx: Transaction, run: StackRun) -> None:
    """Discard the run's remaining changes. Mutates `run`."""
    for batch in filter(None, map(tx.stack_batches.get, run.batch_ids)):
        tx.remove(batch)
    del run.batch_ids[:]
    run.position, run.waiting = 0, False


def finish(tx: Transaction, run: StackRun, failure: str = "") -> None:
    """Mark the run as finished and release its lock. Mutates `run`."""
    release(tx, run)
    drop_changes(tx, run)
    run.finished, run.failure = True, failure
