"""Finds the backup targets that services name for a volume. Pure."""

from collections.abc import Iterator

from flota.manager.store import ReadTables
from flota.specs.access.ownership import STACK
from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.backup_rules import mount_of
from flota.v1.objects_pb2 import Service, Task
from flota.v1.specs_pb2 import ServiceSpec


def backup_targets(name: str, task: Task, service: Service, tables: ReadTables) -> list[str]:
    """Return the volume's backup targets, from the task's service and all other services that mount the volume.

    Services that a deploy has yet to create count too, because an init job runs before the service that depends on it.
    """
    others = list(tables.services.by("volume", name))
    others += [Service(spec=spec) for spec in pending_specs(service, tables)]
    targets = set(_targets_of(name, task, service.spec))
    for other in others:
        targets.update(_targets_of(name, example_task(other, 1), other.spec))
    return sorted(targets)


def _targets_of(name: str, task: Task, spec: ServiceSpec) -> Iterator[str]:
    for plan in spec.backups:
        if (mount := mount_of(plan, spec)) is not None and expand(mount.source, task, None) == name:
            yield plan.to


def pending_specs(service: Service, tables: ReadTables) -> Iterator[ServiceSpec]:
    """The specs that the running deploy of the service's stack has not written yet."""
    stack = tables.stacks.by_name(service.spec.annotations.labels.get(STACK, ""))
    if stack is None or (run := tables.stack_runs.get(stack.run_id)) is None:
        return
    pending = set(run.pending_services)
    for batch in filter(None, map(tables.stack_batches.get, run.batch_ids)):
        yield from (one.service for one in batch.changes if one.name in pending and one.HasField("service"))
