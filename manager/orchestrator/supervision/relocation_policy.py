"""Decides whether a task that must leave its node is moved (relocation.py) or stopped immediately. Pure."""

from collections.abc import Iterator
from itertools import chain

from flota.manager.eligibility.demand import followed_volumes, host_ports
from flota.manager.eligibility.eligibility import why_excluded
from flota.manager.homes.placement import image_volumes
from flota.manager.homes.placement.homes import binding_homes
from flota.manager.homes.placement.task_data import missing_on
from flota.manager.orchestrator.model.tasks import is_active, must_leave
from flota.manager.orchestrator.supervision.lost_nodes.replacing import is_away
from flota.manager.reports.availability import awaits_reboot
from flota.manager.store import ReadTables
from flota.specs.constraints import affinities_of
from flota.specs.defaults import mode_of
from flota.specs.rollout.lifecycle import is_desired_to_run, is_down, is_started_and_wanted
from flota.specs.task_states import is_replica
from flota.specs.volumes import writers
from flota.specs.volumes.claims import all_mounts
from flota.specs.volumes.volume_moves import outlasts_drain
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeAvailability, RestartPolicy


def starts_first(service: Service) -> bool:
    """Whether a move of one of the service's tasks starts the new task before the old one stops."""
    return writers.starts_first(service.spec, service.spec.update) and not service.implicit_volumes


def has_leaving_task(service_id: str, tables: ReadTables) -> bool:
    """Whether a task of the service is evicted, or is on a reachable node that is drained or about to be rebooted."""
    tasks = list(filter(is_desired_to_run, tables.tasks.by("service", service_id)))
    if any(task.evicted for task in tasks):
        return True
    nodes = filter(None, map(tables.nodes.get, {task.node_id for task in tasks}))
    return any(must_leave(node) or awaits_reboot(node) for node in nodes if not is_down(node))


def is_moved(service: Service, task: Task, tables: ReadTables) -> bool:
    """Whether the task must leave its node but keeps running until it is moved.

    A stop-first task is stopped instead if its machine is shutting down. It is also stopped if no other node can run
    it, because the operator asked for that by draining its only node or removing the label.
    """
    if not is_started_and_wanted(task):
        return False
    node = tables.nodes.get(task.node_id)
    if node is None or is_down(node):
        return False
    if not (task.evicted or must_leave(node)):
        return awaits_reboot(node) and not is_away(node) and moves_before_reboot(service, task, node, tables)
    if not _gets_successor(service, task):
        return False
    if node.description.shutting_down:
        is_up = (not is_down(other) for other in _other_nodes(node, tables))
        return starts_first(service) and any(is_up) and not image_volumes.bindings(task, tables)
    if is_away(node):
        # The node is unreachable, so the task cannot be stopped first.
        return starts_first(service)
    others = chain(_other_nodes(node, tables), filter(_is_back_after_reboot, tables.nodes))
    return starts_first(service) or any(_can_move(task, node, other, tables) for other in others if other.id != node.id)


def _is_back_after_reboot(node: Node) -> bool:
    return awaits_reboot(node) and node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE


def moves_before_reboot(service: Service, task: Task, node: Node, tables: ReadTables) -> bool:
    """Whether the task moves before its node is rebooted. Other tasks run until the machine shuts down.

    A task that must share a node with another service is not moved, because that service's task might not move.
    """
    if not _gets_successor(service, task) or not is_replica(task):
        return False
    if any(affinity.same for affinity in affinities_of(task.spec.placement.constraints)):
        return False
    # Empty unless some nodes lacked the task's bind sources when it was placed.
    suitable = set(task.bind_search.suitable_node_ids)
    others = (other for other in _other_nodes(node, tables) if not suitable or other.id in suitable)
    return any(_can_move(task, node, other, tables) for other in others)


def _gets_successor(service: Service, task: Task) -> bool:
    return mode_of(service.spec) == "replicated" and task.spec.restart.condition != RestartPolicy.CONDITION_NONE


def leaves_with_its_volume(task: Task, tables: ReadTables) -> bool:
    """Whether a task that must leave its node keeps running until it is moved together with its volume.

    False if no other node can run the task. Also false if the machine is shutting down, in which case the task waits
    for the machine to return.
    """
    node = tables.nodes.get(task.node_id) if all_mounts(task) else None
    if node is None or is_down(node) or node.description.shutting_down:
        return False
    here = [home for home in binding_homes(task, tables) if home.node_id == node.id]
    if not must_leave(node):
        # A volume moves only with its writers, not with its readers.
        here = [home for home in here if task.service_annotations.name in home.writers]
    if not here or task.HasField("job_iteration"):
        return False
    others = _other_nodes(node, tables)
    return any(map(outlasts_drain, here)) or any(
        not why_excluded(task, other, tables, any_size=True) for other in others
    )


def _other_nodes(node: Node, tables: ReadTables) -> Iterator[Node]:
    """Yield the other active nodes. Unreachable nodes count, so that a task waiting to move there is not stopped."""
    return (
        other
        for other in tables.nodes
        if other.id != node.id and (not is_down(other) or is_away(other)) and is_active(other)
    )


def _can_move(task: Task, node: Node, other: Node, tables: ReadTables) -> bool:
    """Whether the task could move from `node` to `other`, ignoring CPU and memory."""
    if why_excluded(task, other, tables, any_size=True):
        return False
    # A task with files in its image's VOLUME runs on while its successor waits, except before a reboot.
    runs_on = must_leave(node) or bool(task.evicted)
    if any(not (binding.is_image_volume and runs_on) for binding in missing_on(other, task, tables)):
        return False
    bound = followed_volumes(task)
    here, there = ({volume.name for volume in host.description.volumes} for host in (node, other))
    return all(name in there or name not in here for name in bound)


def limit_per_node(task: Task) -> int:
    """Return how many of the service's tasks may share a node; 0 means any number."""
    avoided = (affinity.service for affinity in affinities_of(task.spec.placement.constraints) if not affinity.same)
    return 1 if host_ports(task) or task.service_annotations.name in avoided else task.spec.placement.max_replicas
