"""New tasks get their addresses and a node in the transaction that creates them: one instead of three.

That is for speed alone: a transaction is work for every manager. What cannot be equipped is created as it is, and goes
through the loops of allocator and scheduler, which also tell people what it waits for.
"""

from collections.abc import Sequence

from flota.manager.allocator.loop import Allocator
from flota.manager.changes import Group
from flota.manager.scheduler.loop import Scheduler
from flota.v1.objects_pb2 import Service, Task


class Equipment:
    """What the orchestrator asks of the two other loops before it commits."""

    def __init__(self, allocator: Allocator, scheduler: Scheduler) -> None:
        self._allocator = allocator
        self._scheduler = scheduler

    def is_coming(self, service: Service) -> bool:
        """Whether the service will have its endpoint in a moment: then its tasks can be equipped, too."""
        return self._allocator.is_at_work_on(service)

    def equip(self, groups: Sequence[Group]) -> "Equipped":
        """Equip the tasks that these groups create, as far as that is possible now."""
        equipped = Equipped(self._allocator, self._scheduler)
        creating = [group for group in groups if group.create]
        if not creating or not self._scheduler.catch_up():
            return equipped
        for group in creating:
            for at, task in enumerate(group.create):
                if (allocated := self._allocator.allocate_new(task)) is not None:
                    group.create[at] = allocated
                    equipped.new.append(allocated)
        equipped.replaced += [changed for group in creating for changed in group.update if isinstance(changed, Task)]
        nodes = self._scheduler.assign_new(equipped.new, equipped.replaced)
        for group in creating:
            needed = {node.id: node for task in group.create if (node := nodes.get(task.id)) is not None}
            group.require += needed.values()
        return equipped


class Equipped:
    """Tasks on their way into the store."""

    def __init__(self, allocator: Allocator, scheduler: Scheduler) -> None:
        self.new: list[Task] = []
        self.replaced: list[Task] = []
        self._allocator = allocator
        self._scheduler = scheduler

    def settle(self) -> None:
        """Their transactions are over: what was not committed holds nothing."""
        for task in self.new:
            self._allocator.settle(task)
        self._scheduler.settle(self.new, self.replaced)
