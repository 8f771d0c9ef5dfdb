"""Executes one run, change by change.

Each transaction makes its changes and advances the run's position together, so a change is made exactly once, whichever
manager leads. A wait begins again with a new leader.
"""

import asyncio
import copy
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import takewhile

import structlog

from flota.manager.access.owners import caller_of
from flota.manager.access.permissions import check_stack
from flota.manager.controllers.stacks import history, lock, waits
from flota.manager.controllers.stacks.planning import state_of
from flota.manager.controllers.stacks.writes import remove, write
from flota.manager.operations import Operation, Operations
from flota.manager.operations.routes import resolution_warnings
from flota.manager.operations.signatures import Unproven
from flota.manager.store import Conflict, Transaction, TransactionTooLarge
from flota.manager.watch_loop import RETRY_DELAY
from flota.rpc.errors import FailedPrecondition, FlotaError, OutOfSequence, Unavailable
from flota.specs.services.convergence import Goal, update_mark
from flota.specs.services.stability import Stuck
from flota.specs.syntax.units import NANO, nanoseconds_of
from flota.stacks import changes, records
from flota.v1.ids import new_id
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import StackChange, StackEvent, StackRun

_log = structlog.get_logger("stacks")
# Changes in one transaction: most stacks fit, and the event loop is not held for long.
_MAX_CHANGES = 40
# Seconds between renewals of the lock during a wait.
_RENEW_SECONDS = 3.0
Step = Callable[[Transaction, Operation, StackRun], None]


class _Ended(Exception):
    """The run was finished by another one that took over."""


class Runner:
    """One run. `warnings` gives the warnings about a stored service."""

    def __init__(self, operations: Operations, warnings: Callable[[Service], list[str]], run_id: str) -> None:
        self._operations, self._store, self._clock = operations, operations.store, operations.clock
        self._warnings = warnings
        self._id = run_id
        self._limit = _MAX_CHANGES
        # Warnings about the services of the last transaction; the next one adds them to the log.
        self._unreported: list[str] = []

    async def run(self) -> None:
        """Return when the run is finished."""
        failure: Exception | None = None
        while (run := self._store.stack_runs.get(self._id)) is not None and not run.finished:
            try:
                await (self._fail(run, failure) if failure else self._next(run))
            except _Ended:
                return
            except (Unavailable, OutOfSequence, Conflict):
                await asyncio.sleep(RETRY_DELAY)
            except Exception as error:
                if failure:
                    raise
                if not isinstance(error, FlotaError | Stuck):
                    _log.exception("a run failed with a defect", stack=run.stack)
                failure = error

    async def _next(self, run: StackRun) -> None:
        batch = self._store.stack_batches.get(run.batch_ids[0])
        if batch is None:
            raise FailedPrecondition("the stored plan is incomplete")
        change = batch.changes[run.position]
        match change.action:
            case StackChange.ACTION_WAIT_FOR_DEPENDENCIES:
                await self._wait_for_dependencies(run, change)
            case StackChange.ACTION_RECORD_REVISION:
                await self._record_revision(run)
            case StackChange.ACTION_WAIT_FOR_CONVERGENCE:
                await self._wait_for_convergence(run)
            case StackChange.ACTION_WAIT_FOR_TASKS:
                await self._begin_wait(run, None)
                await self._renewing(waits.until_tasks_gone(self._store, change.service_ids, change.stopped_is_enough))
                await self._commit(run, _nothing)
            case StackChange.ACTION_TRIM_HISTORY:
                await self._trim_history(run)
            case StackChange.ACTION_REMOVE_HISTORY:
                await self._commit(run, lambda tx, op, run: history.drop_oldest(tx, run.stack, keep=0))
            case _:
                following = takewhile(_is_immediate, batch.changes[run.position + 1 : run.position + self._limit])
                await self._write(run, [change, *following])

    async def _commit(self, seen: StackRun, step: Step, advance: int = 1) -> None:
        """Run `step` on a copy of the run, with its user's rights, and move on by `advance` changes."""

        def change(tx: Transaction) -> None:
            run = self._own_copy(tx)
            if (run.batch_ids, run.position) != (seen.batch_ids, seen.position):
                # An attempt whose result was unknown has been applied.
                return
            check_stack(op.caller_in(tx), run.stack)
            if run.exclusive and (other := lock.older_clients_lock(tx, run.stack)) is not None:
                raise FailedPrecondition(f"{lock.holder_of(other)} took over stack {run.stack} with another deploy")
            if _is_newest(tx, run) and (stack := tx.stacks.by_name(run.stack)) is not None:
                # A run that is being accepted conflicts with this, and notices that its plan is out of date.
                tx.update(copy.deepcopy(stack))
            step(tx, op, run)
            if advance:
                _advance(tx, run, advance)
            tx.update(run)

        with self._operations.begin(caller_of(seen.owner, seen.address)) as op:
            await op.commit(change)
        self._unreported.clear()

    def _own_copy(self, tx: Transaction) -> StackRun:
        stored = tx.stack_runs.get(self._id)
        if stored is None or stored.finished:
            raise _Ended
        run = copy.deepcopy(stored)
        run.events.extend(StackEvent(kind=StackEvent.KIND_WARNING, text=text) for text in self._unreported)
        return run

    async def _fail(self, seen: StackRun, error: Exception) -> None:
        failure = str(error) or type(error).__name__
        # A failed wait for dependencies has named them.
        if seen.pending_services and not isinstance(error, Stuck):
            failure += f"; {changes.not_deployed(seen.pending_services)}"
        if seen.exclusive and any(event.counts_as for event in seen.events):
            await self._record_partial_deploy(seen)

        def change(tx: Transaction) -> None:
            run = self._own_copy(tx)
            if run.exclusive or _waits_for_convergence(tx, run):
                history.set_outcome(tx, run, failure)
            if isinstance(error, Stuck):
                run.failed_task_id = error.task_id
                run.advice.extend(error.advice)
            lock.finish(tx, run, failure)
            tx.update(run)

        await self._store.update(change)

    async def _record_partial_deploy(self, seen: StackRun) -> None:
        """Without a revision the history would not show the failure, and a rollback would go back two deploys."""
        revision = await history.revision_of(self._store, seen, self._clock.now())

        def change(tx: Transaction) -> None:
            run = self._own_copy(tx)
            # An older client that has taken over may have chosen the same number.
            if revision is not None and lock.older_clients_lock(tx, run.stack) is None:
                history.record(tx, run, revision, new_id(self._operations.rng))
                tx.update(run)

        with suppress(TransactionTooLarge):
            await self._store.update(change)

    async def _write(self, seen: StackRun, group: list[StackChange]) -> None:
        def step(tx: Transaction, op: Operation, run: StackRun) -> None:
            for change in group:
                _apply(tx, op, run, change)

        try:
            await self._commit(seen, step, len(group))
        except FlotaError as error:
            if len(group) == 1 or not isinstance(error.__context__, TransactionTooLarge):
                raise
            self._limit = len(group) // 2
            return
        run = self._store.stack_runs.get(self._id) or seen
        for deployed in run.deployed[len(seen.deployed) :]:
            if deployed.changed and (service := self._store.services.get(deployed.id)) is not None:
                self._unreported += [f"service {deployed.name}: {text}" for text in self._warnings(service)]
        if len(run.deployed) > len(seen.deployed) and not run.pending_services:
            # Also of unchanged services: what their routes name may have changed.
            services = filter(None, (self._store.services.get(each.id) for each in run.deployed))
            found = resolution_warnings(self._store, services)
            self._unreported += [f"service {one.spec.annotations.name}: {text}" for one, text in found]

    async def _begin_wait(self, seen: StackRun, event: StackEvent | None) -> None:
        if seen.waiting:
            return
        # A rollback may take over during the wait, and must go to the revision before this deploy.
        revision = await history.revision_of(self._store, seen, self._clock.now()) if seen.exclusive else None

        def step(tx: Transaction, op: Operation, run: StackRun) -> None:
            if run.waiting:
                return
            if event is not None:
                run.events.append(event)
            if revision is not None:
                history.record(tx, run, revision, op.new_id())
            run.waiting = True

        await self._commit(seen, step, advance=0)

    async def _renewing(self, wait: Awaitable[None]) -> None:
        """Wait, and renew the lock meanwhile: older clients would take it over."""

        def renew(tx: Transaction) -> None:
            run = self._own_copy(tx)
            if run.exclusive and lock.older_clients_lock(tx, run.stack) is None:
                tx.require(run)
                lock.hold(tx, run, self._clock.now())

        waiting = asyncio.ensure_future(wait)
        try:
            while not (await asyncio.wait([waiting], timeout=_RENEW_SECONDS))[0]:
                with suppress(Unavailable):
                    await self._store.update(renew)
            waiting.result()
        finally:
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)

    async def _until_converged(self, run: StackRun, goals: list[tuple[StackRun.DeployedService, Goal]]) -> None:
        timeout = nanoseconds_of(run.stall_timeout) / NANO if run.HasField("stall_timeout") else None
        await self._renewing(waits.until_converged(self._store, self._clock, goals, timeout))

    async def _wait_for_dependencies(self, run: StackRun, change: StackChange) -> None:
        deployed = {each.name: each for each in run.deployed}
        await self._begin_wait(
            run, changes.dependency_event(change, {name: each.id for name, each in deployed.items()})
        )
        try:
            await self._until_converged(
                run, [(deployed[each.service], changes.goal_of(each)) for each in change.dependencies]
            )
        except Stuck as error:
            left = changes.not_deployed(run.pending_services)
            raise Stuck(f"{error}; {left}, as {change.name} depends on it", error.task_id, error.advice) from None
        await self._commit(run, _nothing)

    async def _wait_for_convergence(self, run: StackRun) -> None:
        """Wait for the services that were created or changed, and for those that had not converged."""
        if run.waiting:
            event = next(each for each in reversed(run.events) if each.kind == StackEvent.KIND_WAIT_FOR_CONVERGENCE)
        else:
            services = []
            for deployed in run.deployed:
                convergence = waits.convergence_of(self._store, deployed)
                if deployed.changed or not convergence.progress(lines=False).converged:
                    services.append(convergence.service)
                await asyncio.sleep(0)
            event = changes.convergence_event(services)
            await self._begin_wait(run, event)
        await self._until_converged(run, [(each, Goal.STABLE) for each in run.deployed if each.id in event.waits_for])
        await self._commit(run, lambda tx, op, run: history.set_outcome(tx, run, records.CONVERGED))

    async def _record_revision(self, seen: StackRun) -> None:
        revision = await history.revision_of(self._store, seen, self._clock.now())

        def step(tx: Transaction, op: Operation, run: StackRun) -> None:
            if revision is not None:
                history.record(tx, run, revision, op.new_id())
            lock.release(tx, run)

        await self._commit(seen, step)

    async def _trim_history(self, seen: StackRun) -> None:
        past, state = history.revisions(self._store, seen.stack), state_of(self._store, seen.stack)
        trimmed = await asyncio.to_thread(records.trim, past, state)

        def step(tx: Transaction, op: Operation, run: StackRun) -> None:
            if not _is_newest(tx, run):
                return
            for kind, id in trimmed.unneeded:
                # A service of another stack may use it.
                with suppress(FlotaError):
                    _try_removal(tx, op, kind, id)
            if trimmed.notice and any(event.counts_as == changes.ROTATED for event in run.events):
                run.events.add(text=trimmed.notice)

        await self._commit(seen, step)


def _nothing(tx: Transaction, op: Operation, run: StackRun) -> None:
    pass


def _is_immediate(change: StackChange) -> bool:
    return change.action in (*changes.WRITES, StackChange.ACTION_WARN)


def _is_newest(tx: Transaction, run: StackRun) -> bool:
    stack = tx.stacks.by_name(run.stack)
    return stack is not None and stack.run_id == run.id


def _waits_for_convergence(tx: Transaction, run: StackRun) -> bool:
    batch = tx.stack_batches.get(run.batch_ids[0])
    return batch is not None and batch.changes[run.position].action == StackChange.ACTION_WAIT_FOR_CONVERGENCE


def _advance(tx: Transaction, run: StackRun, count: int) -> None:
    batch = tx.stack_batches.get(run.batch_ids[0])
    assert batch is not None
    run.position += count
    run.waiting = False
    if run.position == len(batch.changes):
        tx.remove(batch)
        del run.batch_ids[0]
        run.position = 0
    if not run.batch_ids:
        lock.finish(tx, run)


def _apply(tx: Transaction, op: Operation, run: StackRun, change: StackChange) -> None:
    """Make one change and log it in `run`. Raises FlotaError, which names the object."""
    if change.action == StackChange.ACTION_WARN:
        run.events.append(changes.event_of(change))
        return
    what = f"{change.kind} {change.name}"
    if not _is_newest(tx, run):
        # Only pruning comes after the lock is released, and the later deploy may need the object.
        run.events.add(
            kind=StackEvent.KIND_NOT_REMOVED, text=f"{what}: it is left to a later deploy", counts_as=change.counts_as
        )
        return
    if change.may_fail:
        run.events.append(changes.event_of(change))
        try:
            _try_removal(tx, op, change.kind, change.object_id)
        except FlotaError as error:
            run.events.add(kind=StackEvent.KIND_NOT_REMOVED, text=f"{what}: {error}")
        return
    before = tx.services.get(change.object_id)
    try:
        service = write(tx, op, change)
    except Unproven as error:
        raise FailedPrecondition(f"{what}: {error}, which was not required when the deploy began") from None
    except FlotaError as error:
        raise type(error)(f"{what}: {error}") from None
    changed = service is None or service != before
    run.events.append(changes.event_of(change, changed))
    if service is not None:
        mark = update_mark(service)
        run.deployed.add(id=service.id, name=change.name, created=before is None, changed=changed, update_mark=mark)
        run.pending_services.remove(change.name)


def _try_removal(tx: Transaction, op: Operation, kind: str, id: str) -> None:
    """A removal whose failure does not end the transaction, and so must not be in its audit records."""
    with op.unrecorded_on_error():
        remove(tx, op, kind, id)
