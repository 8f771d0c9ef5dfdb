"""A world for tests that count seconds."""

from flota.manager.clocks.clock import seconds
from tests.simulation.orchestration.world import Faults, World


class QuickWorld(World):
    """Tasks start and stop at once. Those for which `exits` is true end after three seconds."""

    def __init__(self):
        super().__init__(1, Faults(step=(0.01, 0.02), stop=(0.01, 0.02)))

    def exits(self, task):
        return False

    def lifetime(self, task_id):
        task = self.store.tasks.get(task_id)
        return seconds(task.running_since) + 3 - self.clock.now() if self.exits(task) else None
