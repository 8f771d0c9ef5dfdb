"""Decides which spec version applies to a task. A task keeps its own spec until an update reaches it. Pure.

A task is checked against its own constraints, and its replacement after a crash, drain or node loss has the same
version. Only the updater introduces a new version into a slot, so a bad version spreads no further than the update.
Changes that need no restart (routes, configs, and constraints that the node meets) are applied in place.
"""

import copy
from collections.abc import Iterable

from flota.manager.store import ReadTables, tasks_of
from flota.specs.constraints import affinities_of, constraints_hold, placement_selects
from flota.specs.networks.listening_ports import exposed_ports, retargeted
from flota.specs.networks.port_ranges import host_mode_ports
from flota.specs.networks.target_ports import target_ports_of
from flota.specs.rollout.lifecycle import is_started_and_healthy
from flota.specs.rollout.updates import is_rolling_back
from flota.specs.services.service_tasks import is_job, is_outdated, takes_configs
from flota.specs.task_states import REPLICAS, is_replica, is_wanted
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import TaskState


def fits_its_node(service: Service | None, task: Task, node: Node) -> bool:
    """Whether the node meets the task's constraints, or the new constraints that will be applied to it in place."""
    if constraints_hold(task, node):
        return True
    return service is not None and placement_selects(service.spec, node) and not is_outdated(service, task, node)


def awaits_update(service: Service, tasks: Iterable[Task], node: Node) -> bool:
    """Whether the node meets the constraints of a wanted, outdated task. Such a task may stay until it is updated."""
    return any(is_wanted(task) and is_outdated(service, task, node) and constraints_hold(task, node) for task in tasks)


def version_for(service: Service, task: Task, tables: ReadTables) -> Service:
    """Return the service to create a replacement for `task` from: unchanged, or with the task's own spec."""
    if (
        is_job(service)
        or is_rolling_back(service)
        or not is_outdated(service, task, tables.nodes.get(task.node_id))
        or task.spec == service.spec.task
        # Ports are allocated only for the current spec, and host ports are tied to one version of the program.
        or host_mode_ports(task.endpoint.spec) != host_mode_ports(service.spec.endpoint)
        or not _can_be_made_again(task, tables)
    ):
        return service
    former = Service(id=service.id, spec=service.spec, spec_version=task.spec_version, image_limits=task.image_limits)
    former.spec.task.CopyFrom(task.spec)
    former.shipped_times.extend(task.shipped_times)
    if task.endpoint.spec != service.spec.endpoint:
        # The old task spec with the new ports matches neither version, so a rollback must replace it too.
        former.ClearField("spec_version")
    return former


def awaits_gate(service: Service, task: Task, tables: ReadTables) -> bool:
    """Whether `task` cannot be replaced until the new version passes its release command and canary.

    This happens if the task's own version can no longer be created.
    """
    return (
        bool(service.gate.stage)
        and task.spec != service.spec.task
        and is_outdated(service, task, tables.nodes.get(task.node_id))
        and version_for(service, task, tables) is service
    )


def version_for_new_slots(service: Service, tables: ReadTables) -> Service | None:
    """Return the service version to create additional replicas from.

    Until the new version passes its release command and canary, this is the old version, or None if the old version can
    no longer be created.
    """
    if not service.gate.stage:
        return service
    tasks = tasks_of(tables, service.id, REPLICAS)
    old = max(
        tasks,
        key=lambda task: (task.spec_version == service.previous_spec_version, is_started_and_healthy(task)),
        default=None,
    )
    return None if old is None or awaits_gate(service, old, tables) else version_for(service, old, tables)


def _can_be_made_again(task: Task, tables: ReadTables) -> bool:
    """Whether all networks, secrets and configs in the task's spec still exist."""
    container = task.spec.container
    return (
        all(tables.networks.get(network.target) is not None for network in task.spec.networks)
        and all(tables.secrets.get(secret.secret_id) is not None for secret in container.secrets)
        and all(tables.configs.get(config.config_id) is not None for config in container.configs)
    )


def _new_target_ports(service: Service, task: Task, node: Node | None) -> dict[str, int] | None:
    """Return the task's target ports if they change. An outdated task keeps its own, unless a new one corrects it."""
    if task.spec_version == service.spec_version and task.target_ports and not service.spec.routes:
        return None
    own, wanted = dict(task.target_ports), target_ports_of(service.spec)
    if own != wanted and is_outdated(service, task, node):
        listening = task.status.container.listening_ports
        wanted = {
            key: wanted[key] if port not in listening and wanted.get(key) in listening else port
            for key, port in own.items()
        }
    return None if own == wanted else wanted


def updated_in_place(service: Service, task: Task, tables: ReadTables) -> Task | None:
    """Return a copy with the service's current configs and constraints, or None if no in-place update applies."""
    if task.desired_state > TaskState.TASK_STATE_RUNNING:
        return None
    wanted = service.spec.task
    is_measured = is_replica(task) and bool(service.spec.autoscale.target_cpu)
    has_new_constraints = task.spec.placement.constraints != wanted.placement.constraints
    has_news = has_new_constraints or takes_configs(service, task)
    is_updated = has_news and not is_outdated(service, task, tables.nodes.get(task.node_id))
    targets = _new_target_ports(service, task, tables.nodes.get(task.node_id))
    if not is_updated and targets is None and task.measured == is_measured:
        return None
    changed = copy.deepcopy(task)
    changed.measured = is_measured
    if targets is not None:
        changed.target_ports.clear()
        changed.target_ports.update(targets)
        for ports in (changed.awaited_ports, changed.served_ports, changed.own_version_ports):
            ports[:] = sorted(retargeted(set(ports), exposed_ports(task), exposed_ports(changed)))
    if not is_updated:
        return changed
    if takes_configs(service, task):
        changed.spec.container.on_config_change = wanted.container.on_config_change
        del changed.spec.container.configs[:]
        changed.spec.container.configs.extend(wanted.container.configs)
    if has_new_constraints and (node := tables.nodes.get(task.node_id)) and placement_selects(service.spec, node):
        changed.spec.placement.constraints[:] = wanted.placement.constraints
        changed.keeps_affinities = bool(affinities_of(wanted.placement.constraints))
        if not wanted.HasField("placement"):
            changed.spec.ClearField("placement")
        if task.evicted and not constraints_hold(task, node):
            changed.evicted = changed.status.error = ""
    return changed if changed != task else None
