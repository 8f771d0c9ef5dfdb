"""Holds back a service that `docker stack deploy` has added beside a writer that its file may have lost. Pure."""

from collections.abc import Iterator

from flota.manager.eligibility.demand import Binding
from flota.manager.store import ReadTables
from flota.specs.ownership import STACK
from flota.stacks.lost_writers import common_storage, ways_out
from flota.v1.objects_pb2 import Service, Task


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
            obstacle = f"that service writes to it, and the file has lost it: {ways_out(name)}"
            yield Binding(storage, (), (f"the node of {name}",), obstacle=obstacle)
