"""Holds back a service that `docker stack deploy` has added beside a writer that its file may have lost. Pure."""

from collections.abc import Collection, Iterator

from flota.manager.eligibility.demand import Binding
from flota.manager.store import ReadTables
from flota.stacks.lost_writers import common_storage, ways_out
from flota.v1.objects_pb2 import Service, Task


def note_declared(service: Service, deployed: Collection[str], tables: ReadTables) -> None:
    """End the waits between the service and the others that its deploy has, whichever of the two is sent last.

    A file with only the former writer ends no wait, as that file has lost the waiting service.
    """
    for other in filter(None, map(tables.services.by_name, deployed if service.spec.task.container.mounts else ())):
        if service.id in other.undeclared_writers and other.id not in service.declared_with:
            service.declared_with.append(other.id)
        if other.id in service.undeclared_writers:
            service.undeclared_writers.remove(other.id)


def bindings(task: Task, tables: ReadTables) -> Iterator[Binding]:
    """Yield a binding to no node for each service that must first be declared, stopped or removed."""
    if task.node_id or (service := tables.services.get(task.service_id)) is None:
        return
    for lost in filter(None, map(tables.services.get, service.undeclared_writers)):
        if service.id not in lost.declared_with and (storage := common_storage(service, lost)):
            name = lost.spec.annotations.name
            obstacle = f"service {name} writes to it, and no deploy has sent both: " + ways_out(name)
            yield Binding(storage, (), (f"the node of {name}",), obstacle=obstacle)
