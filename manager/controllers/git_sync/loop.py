"""The leader's loop for followed stacks: a follower for each."""

import asyncio
from collections.abc import Iterable, Iterator

from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import REGISTRY, Collector

from flota.base.background import TaskGroup
from flota.manager.clock import seconds
from flota.manager.controllers.git_sync import decisions
from flota.manager.controllers.git_sync.repository import Repositories
from flota.manager.controllers.git_sync.syncer import StackSyncer
from flota.manager.controllers.stacks import lock
from flota.manager.operations import Operations
from flota.manager.store import Event
from flota.manager.watch_loop import WatchLoop
from flota.specs.git_sync import state_of
from flota.v1.following_pb2 import FollowedStack
from flota.v1.stack_pb2 import StackRun

# Seconds for which webhooks gather: a flood of them causes one look in this time.
_GATHER = 1.0
# Seconds over which a new leader's first looks are spread, at most.
_SPREAD = 60.0


class FollowedStacks(WatchLoop, Collector):
    """A loop of the leader; the calls about followed stacks ask it, too."""

    name = "followed stacks"
    kinds = ("followed_stack", "stack_run")

    def __init__(self, operations: Operations, repositories: Repositories, watchers: lock.Followers) -> None:
        super().__init__(operations.store, operations.clock)
        self._operations, self.repositories = operations, repositories
        # Which runs a client is waiting for.
        self._watchers = watchers
        self._followers: dict[str, tuple[StackSyncer, asyncio.Task[None]]] = {}

    async def run(self) -> None:
        """Runs until cancelled."""
        await self.repositories.clear()
        REGISTRY.register(self)
        try:
            async with TaskGroup() as self._group:
                await super().run()
        finally:
            REGISTRY.unregister(self)
            self._followers.clear()

    def poll_soon(self, stack: FollowedStack) -> None:
        """For a webhook."""
        if stack.id in self._followers:
            self._followers[stack.id][0].wake(_GATHER)

    def looked_at(self, stack: FollowedStack) -> float:
        """When its repository last answered (wall seconds); 0 = never."""
        known = self._followers.get(stack.id)
        return max(seconds(stack.status.looked_at), known[0].looked_at if known else 0.0)

    def describe(self) -> Iterable[Metric]:
        """Nothing: names cannot clash here."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Called in the thread that answers /metrics."""
        polled = GaugeMetricFamily(
            "flota_stack_git_last_look_timestamp_seconds", "When a followed repository last answered.", labels=["stack"]
        )
        state = GaugeMetricFamily("flota_stack_git_state", "1 for a followed stack's state.", labels=["stack", "state"])
        for stack in filter(None, map(self._store.followed_stacks.get, list(self._followers))):
            polled.add_metric([stack.name], self.looked_at(stack))
            state.add_metric([stack.name, state_of(stack.status)[0]], 1)
        yield from (polled, state)

    def _begin(self) -> Iterator[None]:
        for id in [*self._followers, *(stack.id for stack in self._store.followed_stacks)]:
            self._tend(id)
            yield

    def _note(self, events: Iterable[Event]) -> None:
        for event in events:
            if not isinstance(event.object, StackRun):
                self._tend(event.object.id)
            elif (stack := self._store.followed_stacks.by_name(event.object.stack)) is not None:
                self._tend(stack.id)

    def _tend(self, id: str) -> None:
        stack = self._store.followed_stacks.get(id)
        if stack is None:
            if id in self._followers:
                self._followers.pop(id)[1].cancel()
        elif id in self._followers:
            self._followers[id][0].wake()
        else:
            first = self._clock.now() + self._operations.rng.uniform(0, min(_SPREAD, decisions.pause(stack.spec, 0)))
            follower = StackSyncer(self._operations, self.repositories, self._watchers, id, first)
            self._followers[id] = follower, self._group.create_task(follower.run(), name=f"follower of {stack.name}")

    def _is_due(self) -> bool:
        return False

    async def _round(self) -> float:
        return 0.0
