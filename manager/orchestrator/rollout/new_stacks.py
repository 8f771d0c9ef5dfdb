"""Lets the services that a deploy creates in consecutive transactions get their first tasks together. Pure.

Tasks that start together share transactions, assignments and the loading of each other's virtual addresses.
"""

from flota.manager.clocks.clock import seconds
from flota.manager.store import Store
from flota.specs.access.ownership import STACK
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import StackChange, StackRun

# The seconds for which a new service waits at most, in case its stack is very large or its deploy makes no progress.
MAX_HOLD = 2.0


def awaits_other_services(service: Service, store: Store, now: float) -> bool:
    """Whether the service is new, and the deploy that created it is about to create further ones."""
    if not 0 <= now - seconds(service.meta.created_at) < MAX_HOLD or store.tasks.count("service", service.id):
        return False
    runs = store.stack_runs.by("stack", service.spec.annotations.labels.get(STACK, ""))
    return any(_creates_service(run, store) for run in runs)


def _creates_service(run: StackRun, store: Store) -> bool:
    if run.finished or run.waiting or run.release.has_failed or not run.exclusive or not run.batch_ids:
        return False
    batch = store.stack_batches.get(run.batch_ids[0])
    if batch is None:
        return False
    change = batch.changes[run.position]
    return change.action == StackChange.ACTION_CREATE and change.HasField("service")
