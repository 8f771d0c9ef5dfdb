"""Brings a service back to a task that must run beside it, and that its data keeps from following. Pure."""

from flota.manager.homes.placement import homes
from flota.manager.orchestrator.moves.rebalance.plan import Goal, Request
from flota.manager.store import ReadTables
from flota.specs.constraints import affinities_of
from flota.specs.task_states import is_replica, is_wanted


def requests_to_return(tables: ReadTables) -> list[Request]:
    """Return a request for each service that has left such a task, as in a reboot or a failed update."""
    requests = []
    for name, needed in _needed_nodes(tables).items():
        if (service := tables.services.by_name(name)) is None:
            continue
        tasks = tables.tasks.by("service", service.id)
        visited = {node_id for task in tasks for node_id in (task.node_id, task.former_node_id)}
        if (needed & visited) - {task.node_id for task in tasks if is_wanted(task)}:
            requests.append(Request(service, Goal.AFFINITY, needed_on=frozenset(needed)))
    return requests


def _needed_nodes(tables: ReadTables) -> dict[str, set[str]]:
    """Return, by the name of a followed service, the nodes that have the data of its followers."""
    needed: dict[str, set[str]] = {}
    for service in tables.services:
        affinities = affinities_of(service.spec.task.placement.constraints)
        names = {affinity.service for affinity in affinities if affinity.same} - {service.spec.annotations.name}
        for task in tables.tasks.by("service", service.id) if names else ():
            if task.keeps_affinities and is_wanted(task) and is_replica(task):
                node_ids = {node_id for binding in homes.bindings(task, tables) for node_id in binding.node_ids}
                for name in names:
                    needed.setdefault(name, set()).update(node_ids & {task.node_id or task.former_node_id})
    return needed
