"""A world for scheduled jobs. It uses the real service operations and records every created task."""

import asyncio
from contextlib import asynccontextmanager
from datetime import datetime

from google.protobuf import text_format

from flota.manager.access.owners import caller_of
from flota.manager.clocks.clock import seconds
from flota.manager.operations import Operations
from flota.manager.operations.services import services
from flota.specs.services.schedules import all_runs, run_name, state_word
from flota.v1.objects_pb2 import Cluster
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import TaskState
from flota.v1.users_pb2 import Owner
from tests.simulation.orchestration.world import Faults, World

HOURLY = 'replicated_job {} schedule { cron: "0 * * * *" }'


def at(text):
    return datetime.fromisoformat(text).timestamp()


class Jobs(World):
    """Begins at 2026-01-01T00:00:00Z. A task runs for `lasts` seconds, and fails if its image is `bad`."""

    def __post_init__(self):
        super().__post_init__()
        self.operations = Operations(self.store, self.clock, self.rng)
        self.lasts = 5.0
        # Every task that was ever created, by id.
        self.made = {}
        check = self.ledger._after_each

        def note():
            check()
            for task in self.store.tasks.by("desired_state", TaskState.TASK_STATE_COMPLETE):
                self.made.setdefault(task.id, task)

        self.ledger._after_each = note

    def lifetime(self, task_id):
        return seconds(self.store.tasks.get(task_id).running_since) + self.lasts - self.clock.now()

    def end_of(self, task_id):
        is_bad = self.store.tasks.get(task_id).spec.container.image == "bad"
        return TaskState.TASK_STATE_FAILED if is_bad else TaskState.TASK_STATE_COMPLETE

    async def do(self, function, *arguments, user=""):
        with self.operations.begin(caller_of(Owner(user=user, serial="1"))) as op:
            return await op.commit(lambda tx: function(tx, op, *arguments))

    async def add(self, text=HOURLY, name="job", user=""):
        spec = ServiceSpec()
        spec.annotations.name, spec.task.container.image = name, "app:1"
        return await self.do(services.create_service, text_format.Merge(text, spec), user=user)

    async def edit(self, text, name="job", clear=""):
        spec = ServiceSpec.FromString(self.service(name).spec.SerializeToString())
        if clear:
            spec.ClearField(clear)
        return await self.do(services.update_service, name, text_format.Merge(text, spec))

    async def until_time(self, time):
        """Sleep until `time`, which is HH:MM:SS on the first day or a full timestamp."""
        await asyncio.sleep(at(time if "T" in time else f"2026-01-01T{time}Z") - self.clock.now())

    def service(self, name="job"):
        return self.store.services.by_name(name)

    def runs(self, name="job"):
        """Return the job's runs, oldest first, in the form "01:00 succeeded"."""
        runs = reversed(all_runs(self.service(name).schedule_status))
        return [f"{run_name(run)[11:16] or run_name(run)} {state_word(run)}" for run in runs]

    def started(self, name="job"):
        """Return the run name of each created task."""
        tasks = (task for task in self.made.values() if task.service_annotations.name == name)
        return [task.spec.container.env[0].removeprefix("FLOTA_RUN=") for task in tasks]

    def running(self):
        return [self.store.tasks.get(id) for agent in self.agents.values() for id in agent.running]


@asynccontextmanager
async def jobs(nodes=2, seed=1):
    async with Jobs(seed, Faults(step=(0.01, 0.05))).alive(nodes) as world:
        await asyncio.sleep(60)
        yield world


async def change_cluster(world, change):
    changed = Cluster.FromString(world.store.cluster.SerializeToString())
    change(changed)
    await world.store.update(lambda tx: tx.update(changed))
