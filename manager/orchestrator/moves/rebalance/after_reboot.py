"""Moves tasks back to a rebooted node, to restore the spread of their services and to relieve the other nodes.

The reboot controller sets `NodeReboot.restores_spread` and waits. The rebalancer makes the moves.
"""

from flota.manager.eligibility.demand import spread_preferences
from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.orchestrator.model.tasks import is_active
from flota.manager.orchestrator.moves.rebalance.movable import is_moving
from flota.manager.orchestrator.moves.rebalance.plan import Goal, Request, plan
from flota.manager.scheduler.candidates import zone_labels
from flota.manager.scheduler.node_snapshot import snapshot_of
from flota.manager.store import ReadTables
from flota.v1.objects_pb2 import Node, Service
from flota.v1.reboots_pb2 import NodeReboot


def restores_spread(node: Node) -> bool:
    """Whether tasks are moving back to the node."""
    return node.reboot.restores_spread and node.reboot.phase == NodeReboot.PHASE_RETURNING


def requests_after_reboot(node: Node, tables: ReadTables) -> list[Request]:
    """Return a request for each service that ran on the node before its reboot."""
    services = filter(None, map(tables.services.get, sorted(node.reboot.ready_before)))
    queued = list(filter(is_active, tables.nodes.by("reboot", NodeReboot.PHASE_QUEUED)))

    def goal(service: Service) -> Goal:
        # The reboot of another eligible node in the zone fills the node anyway, with tasks that have to move.
        preferences = spread_preferences(service.spec.task)
        zone = zone_labels(node, preferences)
        eligible = eligible_nodes(service.spec, queued, tables)
        return Goal.SPREAD if any(zone_labels(other, preferences) == zone for other in eligible) else Goal.LOAD

    return [Request(service, goal(service), target_id=node.id) for service in services]


async def has_tasks_to_return(node: Node, tables: ReadTables, now: float) -> bool:
    """Whether a task is moving, or has yet to move back to the node."""
    requests = requests_after_reboot(node, tables)

    def any_is_moving() -> bool:
        return any(is_moving(request.service, tables) for request in requests)

    # A move may begin while the plan is made, and its service is then missing from the plan.
    return any_is_moving() or bool(await plan(requests, tables, await snapshot_of(tables), now)) or any_is_moving()
