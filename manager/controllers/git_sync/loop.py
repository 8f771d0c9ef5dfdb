"""The controller for stacks that follow a git repository. syncer.py does the work for each of them."""

import copy
from collections.abc import Callable, Iterable, Iterator

from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import REGISTRY, Collector

from flota.manager.clocks.clock import seconds
from flota.manager.controllers.git_sync import decisions
from flota.manager.controllers.git_sync.repository import Repositories
from flota.manager.controllers.git_sync.syncer import StackSyncer
from flota.manager.controllers.stacks import lock
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.operations import Operations
from flota.manager.store import Event
from flota.specs.stacks.git_sync import state_of
from flota.v1.following_pb2 import FollowedStack
from flota.v1.stack_pb2 import StackRun
from flota.v1.store_pb2 import StoreAction

# A new leader spreads its first polls over at most this many seconds.
_MAX_SPREAD = 60.0


def metric_families() -> tuple[GaugeMetricFamily, GaugeMetricFamily]:
    """Return the metrics of followed stacks, without samples."""
    polled = GaugeMetricFamily(
        "flota_stack_git_last_look_timestamp_seconds", "When a followed repository last answered.", labels=["stack"]
    )
    state = GaugeMetricFamily("flota_stack_git_state", "1 for a followed stack's state.", labels=["stack", "state"])
    return polled, state


class FollowedStacks(KeyedController[str], Collector):
    """The keys are the ids of followed stacks. The RPC handlers for followed stacks also use this object."""

    name = "followed stacks"
    kinds = ("followed_stack", "stack_run")
    retry_delays = 2.0, 300.0

    def __init__(
        self,
        operations: Operations,
        repositories: Repositories,
        watchers: lock.Followers,
        is_lost: Callable[[str], bool] = lambda image_id: False,
    ) -> None:
        super().__init__(operations.store, operations.clock)
        self._operations, self.repositories = operations, repositories
        # Tracks the runs that clients are waiting for.
        self._watchers = watchers
        self._is_lost = is_lost
        self._syncers: dict[str, StackSyncer] = {}

    async def run(self) -> None:
        """Runs until cancelled."""
        await self.repositories.clear()
        REGISTRY.register(self)
        try:
            await super().run()
        finally:
            REGISTRY.unregister(self)
            self._syncers.clear()

    def poll_soon(self, stack: FollowedStack) -> None:
        """Poll the stack's repository shortly, because a webhook has reported a push."""
        if stack.id in self._syncers:
            self._syncers[stack.id].note_webhook()
            self.enqueue(stack.id)

    def looked_at(self, stack: FollowedStack) -> float:
        """When the stack's repository last answered, in wall seconds; 0 if it never has."""
        syncer = self._syncers.get(stack.id)
        return max(seconds(stack.status.looked_at), syncer.looked_at if syncer else 0.0)

    def add_preparation(self, shown: FollowedStack) -> None:
        """Add the commit that is being fetched or built to a copy of a stored stack."""
        syncer = self._syncers.get(shown.id)
        if syncer is not None and (preparation := syncer.preparation) is not None:
            shown.status.preparation.CopyFrom(preparation)

    def describe(self) -> Iterable[Metric]:
        """No metrics are declared, so that the registry does not call `collect` to check their names."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Called in the thread that answers /metrics."""
        polled, state = metric_families()
        for stack in filter(None, map(self._store.followed_stacks.get, list(self._syncers))):
            polled.add_metric([stack.name], self.looked_at(stack))
            self.add_preparation(shown := copy.deepcopy(stack))
            state.add_metric([stack.name, state_of(shown.status)[0]], 1)
        yield from (polled, state)

    def _all_keys(self) -> list[str]:
        return [*self._syncers, *(stack.id for stack in self._store.followed_stacks)]

    def _keys_of(self, event: Event) -> Iterator[str]:
        if not isinstance(event.object, StackRun):
            syncer = self._syncers.get(event.object.id)
            if event.kind == StoreAction.KIND_REMOVE or (syncer is not None and syncer.is_read_obsolete()):
                self.interrupt(event.object.id)
            yield event.object.id
        elif (stack := self._store.followed_stacks.by_name(event.object.stack)) is not None:
            yield stack.id

    def _describe(self, key: str) -> str:
        stack = self._store.followed_stacks.get(key)
        return f"stack {stack.name}" if stack is not None else key

    async def _reconcile(self, key: str) -> float | None:
        stack = self._store.followed_stacks.get(key)
        if stack is None:
            self._syncers.pop(key, None)
            return None
        if key not in self._syncers:
            spread = min(_MAX_SPREAD, decisions.pause(stack.spec, 0))
            first_poll = self._clock.now() + self._operations.rng.uniform(0, spread)
            self._syncers[key] = StackSyncer(
                self._operations, self.repositories, self._watchers, self._is_lost, key, first_poll
            )
        return await self._syncers[key].step(stack)
