"""The leader's loop that maintains the problem list, and stores lasting problems and the history."""

import asyncio
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial

import structlog

from flota.manager.clocks.clock import Clock
from flota.manager.loops.watch_loop import WatchLoop
from flota.manager.problems import causes
from flota.manager.problems.evaluator import SWEEP_INTERVAL, Evaluator
from flota.manager.problems.history import HistoryUpdate
from flota.manager.problems.model import Facts, Undecided, View, each
from flota.manager.problems.tracker import Tracker
from flota.manager.store import Event, Store, StoreError, Transaction
from flota.manager.store.schema import KINDS
from flota.rpc.errors import FlotaError
from flota.specs.messages.problems import by_urgency
from flota.specs.services.service_tasks import is_idle
from flota.v1.problems_pb2 import PastProblem, Problem

_log = structlog.get_logger("problems")
# The pause between evaluations is one second per this many services and nodes, and at least one second.
_OBJECTS_PER_SECOND = 1000
# Seconds between removals of expired history while the list does not change.
_EXPIRY_INTERVAL = 3600.0


@dataclass(frozen=True)
class ProblemList:
    """The problems at one moment, the most urgent first."""

    problems: tuple[Problem, ...] = ()
    # Ids of the problems that cannot be judged now, whether they are listed or not.
    undecided: frozenset[str] = frozenset()


class _State:
    """The rules' findings and the problem list during one term of leadership."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.evaluator = Evaluator()
        self.tracker = Tracker(store.problems)
        # None until the first evaluation has finished.
        self.list: ProblemList | None = None
        self.records_changed = self.needs_storing = False
        self.next_change = math.inf
        # The list with which the history was last updated, and when.
        self.in_history: ProblemList | None = None
        self.history_updated_at = 0.0
        self._version, self._listed_at = -1, 0.0

    async def refresh(self, view: View) -> ProblemList:
        await self.evaluator.evaluate(view)
        self.records_changed |= self.tracker.forget_outages(self._is_retired)
        is_unchanged = self._version == self.evaluator.version and not self.records_changed
        if self.list is not None and is_unchanged and self._listed_at <= view.now < self.next_change:
            return self.list
        self._version, self.records_changed = -1, False
        findings, records = self.evaluator.findings(), self._store.problems
        self.tracker.advance(findings, view.now)
        listed = [problem async for problem in each(self.tracker.listed(records, view.now))]
        causes.link(listed)
        undecided = frozenset(id for id, finding in findings.items() if isinstance(finding, Undecided))
        if (new := ProblemList(tuple(by_urgency(listed)), undecided)) != self.list or self.list is None:
            self.list = new
        self.next_change = self.tracker.next_change(records, view.now)
        self._version, self._listed_at, self.needs_storing = self.evaluator.version, view.now, True
        return self.list

    def _is_retired(self, problem: Problem) -> bool:
        service = self._store.services.by_name(problem.name)
        return service is None or is_idle(service)


class Problems(WatchLoop):
    """Maintains the problem list on the leader. On other managers, `current` evaluates all rules on demand."""

    name = "problems"
    kinds = tuple(word for word in KINDS if word not in ("audit_page", "past_problem", "rollout"))

    def __init__(self, store: Store, clock: Clock, facts: Facts | None = None) -> None:
        super().__init__(store, clock)
        self._facts = facts or Facts()
        self._state = _State(store)
        self._lock = asyncio.Lock()
        self._published = asyncio.Event()
        self._has_events, self._ran_at = True, 0.0

    @property
    def latest(self) -> ProblemList | None:
        """The list as last evaluated; None unless this manager leads. Safe to read from any thread."""
        return self._state.list if self._changes is not None else None

    async def current(self) -> ProblemList:
        """Return the problem list. In a large swarm it may be a few seconds old, to limit the load on the leader."""
        if not self.catch_up():
            return await _State(self._store).refresh(self._view())
        if (latest := self.latest) is not None and self._pause() > 1 and not self._state.records_changed:
            return latest
        return await self._refresh()

    async def changed(self, known: ProblemList) -> ProblemList:
        """Wait until the leader's list differs from `known`, and return it."""
        while (latest := self.latest) is None or latest is known:
            await self._published.wait()
        return latest

    def _begin(self) -> Iterator[None]:
        self._state, self._has_events = _State(self._store), True
        yield

    def _on_events(self, events: Iterable[Event]) -> None:
        events = list(events)
        self._state.evaluator.note(events)
        self._state.records_changed |= any(event.word == "problem" for event in events)
        self._has_events |= bool(events)

    def _is_due(self) -> bool:
        return self._has_events or not self._ran_at <= self._clock.now() < self._wake_at()

    def _wake_at(self) -> float:
        return min(self._ran_at + SWEEP_INTERVAL, self._state.next_change)

    async def _reconcile(self) -> float:
        self._has_events, self._ran_at = False, self._clock.now()
        listed = await self._refresh()
        if self._state.needs_storing:
            await self._store_records()
        await self._update_history(listed)
        return self._pause()

    async def _refresh(self) -> ProblemList:
        async with self._lock:
            before = self._state.list
            if (found := await self._state.refresh(self._view())) is not before:
                self._published.set()
                self._published = asyncio.Event()
            return found

    async def _store_records(self) -> None:
        state, records = self._state, self._store.problems
        now = self._clock.now()
        state.needs_storing = False
        changes = [partial(_put, new) async for new in each(state.tracker.unstored(records, now))]
        changes += [partial(_remove, old.id) for old in records if state.tracker.is_obsolete(old, now)]
        try:
            await self._store.batch(changes)
        except (StoreError, FlotaError) as error:
            state.needs_storing = True
            _log.info("cannot store the problems yet", reason=str(error))

    async def _update_history(self, listed: ProblemList) -> None:
        state = self._state
        now = self._clock.now()
        if listed is state.in_history and now < state.history_updated_at + _EXPIRY_INTERVAL:
            return
        update = HistoryUpdate(self._store.table(PastProblem), now)
        async for problem in each(listed.problems):
            update.observe(problem)
        changed, removed = update.finish()
        changes = [partial(_put_past, entry) for entry in changed]
        changes += [partial(_remove_past, id) for id in removed]
        try:
            await self._store.batch(changes)
        except (StoreError, FlotaError) as error:
            _log.info("cannot store the history of problems yet", reason=str(error))
            return
        state.in_history = listed
        state.history_updated_at = now

    def _view(self) -> View:
        return View(self._store, self._clock.now(), self._facts)

    def _pause(self) -> float:
        return max(1.0, (len(self._store.services) + len(self._store.nodes)) / _OBJECTS_PER_SECOND)


def _put(record: Problem, tx: Transaction) -> None:
    """Store a problem's record. An acknowledgement is kept if it is for the same occurrence (`episode`)."""
    stored = tx.problems.get(record.id)
    if stored is None:
        tx.create(record)
        return
    if (stored.code, stored.episode) == (record.code, record.episode) and stored.HasField("acknowledgement"):
        record.acknowledgement.CopyFrom(stored.acknowledgement)
    record.meta.CopyFrom(stored.meta)
    tx.update(record)


def _remove(id: str, tx: Transaction) -> None:
    if (stored := tx.problems.get(id)) is not None:
        tx.remove(stored)


def _put_past(entry: PastProblem, tx: Transaction) -> None:
    if tx.table(PastProblem).get(entry.id) is None:
        tx.create(entry)
    else:
        tx.update(entry)


def _remove_past(id: str, tx: Transaction) -> None:
    if (stored := tx.table(PastProblem).get(id)) is not None:
        tx.remove(stored)
