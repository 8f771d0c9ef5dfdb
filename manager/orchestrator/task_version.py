"""A task lives by its own spec until an update reaches it. Pure.

It is judged by its own constraints, and what takes its place after a crash, a drain or a lost node is of its version:
only the updater brings a new version into a slot, so a bad one gets no further than the update does. Changes that need
no restart (configs, constraints that the node fulfils) reach a task in place.
"""

from collections.abc import Iterable

from flota.manager.orchestrator.tasks import serves
from flota.manager.store import ReadTables, tasks_of
from flota.specs.constraints import service_fits, task_fits
from flota.specs.services.service_tasks import is_job, is_outdated, takes_configs
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.task_states import REPLICAS, is_replica
from flota.v1.types_pb2 import EndpointSpec, PortConfig, TaskState, UpdateStatus

_GOING_BACK = (UpdateStatus.STATE_ROLLBACK_STARTED, UpdateStatus.STATE_ROLLBACK_PAUSED)


def fits_its_node(service: Service | None, task: Task, node: Node) -> bool:
    """Whether the node fulfils the task's constraints, or those that it is about to get in place."""
    if task_fits(task, node):
        return True
    return service is not None and service_fits(service.spec, node) and not is_outdated(service, task, node)


def awaits_update(service: Service, tasks: Iterable[Task], node: Node) -> bool:
    """Whether one of the tasks may stay on a node that only its service's newer constraints exclude."""
    return any(
        task.desired_state <= TaskState.TASK_STATE_RUNNING
        and is_outdated(service, task, node)
        and task_fits(task, node)
        for task in tasks
    )


def version_for(service: Service, task: Task, tables: ReadTables) -> Service:
    """The service from which a successor of `task` is made: as it is, or with the spec of that task."""
    if (
        is_job(service)
        or service.update_status.state in _GOING_BACK
        or not is_outdated(service, task, tables.nodes.get(task.node_id))
        or task.spec == service.spec.task
        # Ports are allocated for the service's present spec alone, and those of the host lead to one task's program.
        or _host_ports(task.endpoint.spec) != _host_ports(service.spec.endpoint)
        or not _can_be_made_again(task, tables)
    ):
        return service
    former = Service(id=service.id, spec=service.spec, spec_version=task.spec_version, image_limits=task.image_limits)
    former.spec.task.CopyFrom(task.spec)
    if task.endpoint.spec != service.spec.endpoint:
        # The old program with the new ports is of neither version: a rollback replaces it, too.
        former.ClearField("spec_version")
    return former


def awaits_gate(service: Service, task: Task, tables: ReadTables) -> bool:
    """Whether `task` can have no successor now: its version cannot be made again, and the new one has yet to pass."""
    return (
        bool(service.gate.stage)
        and task.spec != service.spec.task
        and is_outdated(service, task, tables.nodes.get(task.node_id))
        and version_for(service, task, tables) is service
    )


def version_for_new_slots(service: Service, tables: ReadTables) -> Service | None:
    """The service from which further replicas are made: the old version while the new one has to pass its gate.

    None if they must wait for that, because there is no old version that could be made.
    """
    if not service.gate.stage:
        return service
    tasks = tasks_of(tables, service.id, REPLICAS)
    old = max(tasks, key=lambda task: (task.spec_version == service.previous_spec_version, serves(task)), default=None)
    return None if old is None or awaits_gate(service, old, tables) else version_for(service, old, tables)


def _host_ports(endpoint: EndpointSpec) -> list[PortConfig]:
    return [port for port in endpoint.ports if port.publish_mode == PortConfig.PUBLISH_MODE_HOST]


def _can_be_made_again(task: Task, tables: ReadTables) -> bool:
    """Whether all that its spec refers to still exists."""
    container = task.spec.container
    return (
        all(tables.networks.get(one.target) is not None for one in task.spec.networks)
        and all(tables.secrets.get(one.secret_id) is not None for one in container.secrets)
        and all(tables.configs.get(one.config_id) is not None for one in container.configs)
    )


def updated_in_place(service: Service, task: Task, tables: ReadTables) -> Task | None:
    """A copy with the service's configs and constraints, if the task needs nothing else; None if it has them."""
    if task.desired_state > TaskState.TASK_STATE_RUNNING:
        return None
    if task.measured != (is_replica(task) and bool(service.spec.autoscale.target_cpu)):
        measured = Task()
        measured.CopyFrom(task)
        measured.measured = not task.measured
        return updated_in_place(service, measured, tables) or measured
    wanted = service.spec.task
    configs = takes_configs(service, task)
    constraints = task.spec.placement.constraints != wanted.placement.constraints
    if not configs and not constraints:
        return None
    node = tables.nodes.get(task.node_id)
    constraints = constraints and node is not None and service_fits(service.spec, node)
    if not (configs or constraints) or is_outdated(service, task, node):
        return None
    copy = Task()
    copy.CopyFrom(task)
    if configs:
        copy.spec.container.on_config_change = wanted.container.on_config_change
        del copy.spec.container.configs[:]
        copy.spec.container.configs.extend(wanted.container.configs)
    if constraints:
        copy.spec.placement.constraints[:] = wanted.placement.constraints
        if not wanted.HasField("placement"):
            copy.spec.ClearField("placement")
        if copy.evicted and not task_fits(task, node or Node()):
            copy.evicted = copy.status.error = ""
    return copy
