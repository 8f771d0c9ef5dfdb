"""The leader's loop for stacks: starts a runner for each unfinished run, and removes leftovers."""

import asyncio
from collections.abc import Iterator
from functools import partial

from flota.manager.clocks.clock import seconds
from flota.manager.controllers.stacks import history
from flota.manager.controllers.stacks.runner import Runner
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.operations import Operations
from flota.manager.store import MAX_CHANGES_PER_TRANSACTION, Event, Transaction
from flota.v1.stack_pb2 import StackBatch, StackRun

# Seconds for which a finished run or an orphaned batch is kept.
KEEP_SECONDS = 600.0
# The key for removing expired records.
_CLEANUP = "cleanup"


class StackController(KeyedController[str]):
    """Reconciles stack runs, keyed by run id."""

    name = "stacks"
    kinds = ("stack_run", "stack_batch")

    def __init__(self, operations: Operations) -> None:
        super().__init__(operations.store, operations.clock)
        self._operations = operations
        self._next_expiry: float | None = None

    def _all_keys(self) -> list[str]:
        return [*(run.id for run in self._store.stack_runs if not run.finished), _CLEANUP]

    def _keys_of(self, event: Event) -> Iterator[str]:
        if isinstance(event.object, StackRun) and not event.object.finished:
            yield event.object.id
        if _matters(event):
            yield _CLEANUP

    def _describe(self, key: str) -> str:
        run = self._store.stack_runs.get(key)
        return f"stack {run.stack}" if run is not None else key

    async def _reconcile(self, key: str) -> float | None:
        if key != _CLEANUP:
            await Runner(self._operations, key).run()
            return None
        self._next_expiry = None
        await self._remove_expired()
        return None if self._next_expiry is None else self._next_expiry - self._clock.now()

    def _has_expired(self, obj: StackRun | StackBatch) -> bool:
        """Whether `obj` has expired. If not, schedule the next cleanup for its expiry."""
        at = seconds(obj.meta.updated_at) + KEEP_SECONDS
        if at > self._clock.now():
            self._next_expiry = min(at, self._next_expiry or at)
            return False
        return True

    async def _remove_expired(self) -> None:
        store = self._store
        in_use = {id for run in store.stack_runs for id in run.batch_ids}
        batches = [each.id for each in store.stack_batches if each.id not in in_use and self._has_expired(each)]
        runs = [each.id for each in store.stack_runs if each.finished and self._has_expired(each)]

        def change(tx: Transaction) -> None:
            # Each removal causes an event, which triggers another cleanup for the remaining objects.
            for batch in filter(None, map(tx.stack_batches.get, batches[:MAX_CHANGES_PER_TRANSACTION])):
                if (run := tx.stack_runs.get(batch.run_id)) is None or batch.id not in run.batch_ids:
                    tx.remove(batch)
            for run in filter(None, map(tx.stack_runs.get, runs[:MAX_CHANGES_PER_TRANSACTION])):
                tx.remove(run)

        if batches or runs:
            await store.update(change)
        for stack in list(store.stacks):
            if history.is_forgotten(store, stack):
                await store.update(partial(history.forget, name=stack.name))
            await asyncio.sleep(0)


def _matters(event: Event) -> bool:
    obj, old = event.object, event.old
    return not isinstance(obj, StackRun) or old is None or obj.finished
