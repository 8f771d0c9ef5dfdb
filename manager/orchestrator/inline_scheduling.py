"""Allocates addresses and a node for new tasks in the transaction that creates them.

This is only an optimization: it needs one transaction instead of three, and every manager must apply each transaction.
A task that cannot be scheduled inline is created unchanged. The allocator and scheduler loops then handle it and report
why it is pending.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from flota.manager.allocator.loop import Allocator
from flota.manager.operations.changes import Group
from flota.manager.scheduler.loop import Scheduler
from flota.manager.scheduler.node_snapshot import NodeSnapshot
from flota.v1.objects_pb2 import Service, Task


class InlineScheduler:
    """The orchestrator's interface to the allocator and the scheduler, used before it commits new tasks."""

    def __init__(self, allocator: Allocator, scheduler: Scheduler) -> None:
        self._allocator = allocator
        self._scheduler = scheduler

    def is_coming(self, service: Service) -> bool:
        """Whether the allocator is about to allocate the service's endpoint, which inline scheduling needs."""
        return self._allocator.is_at_work_on(service)

    def view(self) -> NodeSnapshot | None:
        """Return the scheduler's current view of the nodes, or None until it has read the store."""
        return self._scheduler.view() if self._scheduler.catch_up() else None

    @contextmanager
    def scheduled(self, groups: Sequence[Group]) -> Iterator[None]:
        """Assign addresses and nodes to the groups' new tasks. Those that the block does not commit release them."""
        new: list[Task] = []
        creating = [group for group in groups if group.create]
        if not creating or not self._scheduler.catch_up():
            yield
            return
        for group in creating:
            for at, task in enumerate(group.create):
                if (allocated := self._allocator.allocate_new(task)) is not None:
                    group.create[at] = allocated
                    new.append(allocated)
        replaced = [changed for group in creating for changed in group.update if isinstance(changed, Task)]
        nodes = self._scheduler.assign_new(new, replaced)
        for group in creating:
            needed = {node.id: node for task in group.create if (node := nodes.get(task.id)) is not None}
            group.require += needed.values()
        try:
            yield
        finally:
            for task in new:
                self._allocator.settle(task)
            self._scheduler.settle(new, replaced)
