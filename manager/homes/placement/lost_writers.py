"""Keeps a service that a deploy adds from writing to the storage of a service that the file has lost. Pure.

A renamed database would otherwise run twice on one directory. Docker's client sends a file one service at a time, in
any order, so the leader cannot know what it lacks. There the new service is stored, and waits for the other one.
"""

from collections.abc import Collection, Iterable, Iterator
from pathlib import PurePosixPath

from flota.manager.eligibility.demand import Binding
from flota.manager.store import ReadTables
from flota.specs.ownership import STACK
from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.writers import bound_device, data_mounts
from flota.stacks.translation.names import IMAGE
from flota.v1.objects_pb2 import Service, Task


def undeclared(services: Iterable[Service], declared: Collection[str]) -> list[Service]:
    """Return those of a stack's services that a deploy has created, and that are not among the `declared` names."""
    deployed = (service for service in services if IMAGE in service.spec.annotations.labels)
    return [service for service in deployed if service.spec.annotations.name not in declared]


def common_storage(new: Service, lost: Service) -> str:
    """Return a volume or path of the lost service to which both would write, or ""."""
    written = set() if lost.spec.stopped else _written(lost)
    own = _written(new) if written else set()
    return min((one for one in written if any(_overlap(one, other) for other in own)), default="")


def _written(service: Service) -> set[str]:
    task = example_task(service, 1)
    mounts = data_mounts(service.spec.task.container.mounts)
    return {expand(source, task, None) for mount in mounts for source in (mount.source, bound_device(mount))} - {
        "",
        "/",
    }


def _overlap(one: str, other: str) -> bool:
    return PurePosixPath(one).is_relative_to(other) or PurePosixPath(other).is_relative_to(one)


def refusal(new: Service, lost: Iterable[Service]) -> str:
    """Return why the new service must not be added beside the lost ones, or ""."""
    for service in lost:
        if storage := common_storage(new, service):
            name = service.spec.annotations.name
            kind = "bind source" if storage.startswith("/") else "volume"
            return f"it would write to {kind} {storage}, as does service {name}, which the file has lost: {_ways(name)}"
    return ""


def _ways(name: str) -> str:
    return f"deploy with --prune, which stops {name} first; or declare both services, which may then share it"


def waiting_for(service: Service, tables: ReadTables) -> list[str]:
    """Return the ids of the services that were added beside this one while it seemed to be lost."""
    stack = service.spec.annotations.labels.get(STACK) if service.spec.task.container.mounts else None
    others = tables.services.by("stack", stack) if stack else ()
    return sorted(other.id for other in others if service.id in other.undeclared_writers)


def bindings(task: Task, tables: ReadTables) -> Iterator[Binding]:
    """Yield a binding to no node for each service that must first be declared, stopped or removed."""
    if task.node_id or (service := tables.services.get(task.service_id)) is None:
        return
    for lost in filter(None, map(tables.services.get, service.undeclared_writers)):
        if service.id not in lost.declared_with and (storage := common_storage(service, lost)):
            name = lost.spec.annotations.name
            obstacle = f"that service writes to it, and the file has lost it: {_ways(name)}"
            yield Binding(storage, (), (f"the node of {name}",), obstacle=obstacle)
