"""Creates the tasks of `flota run` and `flota debug`. orchestrator/modes/one_offs.py stops them.

Both are tasks of a service, in dedicated slots. A run task is created from the service's current spec, and is scheduled
like any task. A debug task is created from its target's spec, and is assigned directly to the target's node.
maintenance.py ties a run task to the volumes of one slot.
"""

from collections.abc import Sequence
from typing import Any

from flota.manager.access.image_rights import check_images, limit_images
from flota.manager.access.permissions import check_stack, stack_of
from flota.manager.access.task_rights import check_entry
from flota.manager.control import maintenance
from flota.manager.control.base import ControlBase
from flota.manager.homes.placement.homes import follows_volumes, local_volumes, mounting
from flota.manager.homes.placement.image_volumes import unshared_paths
from flota.manager.nodecalls.task_lookup import resolver_of, running_task
from flota.manager.operations.admission.admission import Stage, admit
from flota.manager.operations.admission.proposal import Origin, Proposal
from flota.manager.operations.images.registries import check_registry_allowed
from flota.manager.operations.images.registry_logins import login_for
from flota.manager.operations.images.signatures import check_signed
from flota.manager.operations.operation import Operation
from flota.manager.operations.rules import check_container, check_image
from flota.manager.orchestrator.model.tasks import is_node_ready, leave_image_volumes_out, make_command, new_task
from flota.manager.orchestrator.modes import one_offs
from flota.manager.reports.availability import availability
from flota.manager.store import Transaction, tasks_of
from flota.rpc.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from flota.specs.constraints import constraints_hold
from flota.specs.logs import log_drivers
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.error_reasons import Reason
from flota.specs.services.replicas import max_replicas
from flota.specs.services.service_tasks import is_idle, is_job
from flota.specs.services.task_templates import expand
from flota.specs.task_states import DEBUG_SLOTS, REPLICAS, RUN_SLOTS, has_run, is_terminal, task_name
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.image_volumes import mount_implicit
from flota.specs.volumes.implicit import implicit_mounts
from flota.specs.volumes.writers import is_global, written_alone
from flota.v1.control_pb2 import CreateDebugTaskRequest, CreateRunTaskRequest, CreateTaskResponse, ProcessOptions
from flota.v1.objects_pb2 import Service, Task
from flota.v1.specs_pb2 import ContainerSpec, ServiceSpec
from flota.v1.types_pb2 import Driver, NodeAvailability, TaskState

# A service can have this many run tasks, and this many debug tasks, at a time. Task history is kept per slot, so this
# limit also bounds the history.
MAX_AT_ONCE = 20


class OneOffs(ControlBase):
    """The calls that create one-off tasks."""

    async def CreateRunTask(self, request: CreateRunTaskRequest, context: Any) -> CreateTaskResponse:
        """Raises InvalidArgument, NotFound, PermissionDenied, FailedPrecondition, ResourceExhausted."""
        id = self._id_for(request)
        task = await self._operate(lambda tx, op: tx.tasks.get(id) or create_run_task(tx, op, request, id))
        return CreateTaskResponse(task=task)

    async def CreateDebugTask(self, request: CreateDebugTaskRequest, context: Any) -> CreateTaskResponse:
        """Raises the same errors as CreateRunTask."""
        id = self._id_for(request)
        task = await self._operate(lambda tx, op: tx.tasks.get(id) or create_debug_task(tx, op, request, id))
        return CreateTaskResponse(task=task)


def create_run_task(tx: Transaction, op: Operation, request: CreateRunTaskRequest, id: str) -> Task:
    """Create a task from the service's spec that runs the request's command."""
    service, slot = maintenance.find_service(tx, request.service_id)
    name, caller = service.spec.annotations.name, op.caller_in(tx)
    op.record("CreateRunTask", f"{name}.{slot}" if slot else name)
    check_stack(caller, stack_of(service.spec.annotations), f"the service {name}")
    if not request.command and not request.process.entrypoint:
        raise InvalidArgument("no command: say what to run in the task", reason=Reason.NO_COMMAND)
    if request.detach and (request.tty or request.stdin):
        raise InvalidArgument("a detached task has neither a terminal nor input")
    if slot and not request.volumes:
        raise InvalidArgument(
            f"a slot needs --volumes: add that, or use `flota exec {shell_words(name)}.{shell_words(slot)} COMMAND`"
        )
    if service.recovery_hold.reason:
        raise FailedPrecondition(f"service {name} waits for {service.recovery_hold.reason}")
    task = _new_task(tx, op, service, RUN_SLOTS, id, request.command, keeps_volumes=request.volumes)
    if request.volumes:
        mount_implicit(task, implicit_mounts(service))
    leave_image_volumes_out(task, service, unshared_paths(service, tx))
    task.spec.container.tty, task.spec.container.open_stdin = request.tty, request.stdin
    _apply(request.process, task.spec.container)
    if not request.detach:
        _expect_client(task)
    check_entry(tx, caller, task, "run")
    if slot:
        maintenance.tie_to_slot(tx, service, task, slot, op.now())
    elif request.volumes:
        task.one_off.sole_volumes.extend(_sole_volumes(tx, service, task))
        _place_with_data(tx, service, task)
    tx.require(service)
    tx.create(task)
    admit(Stage.WRITE, Proposal(tx, op, Origin()))
    return task


def create_debug_task(tx: Transaction, op: Operation, request: CreateDebugTaskRequest, id: str) -> Task:
    """Create a task that runs the request's image next to a running target task."""
    target, caller = running_task(tx, request.task), op.caller_in(tx)
    op.record("CreateDebugTask", task_name(target))
    check_entry(tx, caller, target, "debug")
    service, node = tx.services.get(target.service_id), tx.nodes.get(target.node_id)
    if service is None or target.one_off.target_id:
        raise FailedPrecondition(f"task {task_name(target)} cannot be debugged: name a task of a service")
    if node is None or not is_node_ready(node):
        raise FailedPrecondition(f"the node of task {task_name(target)} does not answer")
    check_image(request.image)
    tools = Service(id=service.id, spec=_debug_spec(service, target, request), spec_version=target.spec_version)
    check_registry_allowed(tx, tools.spec)
    check_signed(tx, tools.spec, op.proofs)
    if caller.stacks:
        check_images(tx, caller, tools.spec, None)
    limit_images(tx, caller, tools, None, goes_back=False)
    task = _new_task(tx, op, tools, DEBUG_SLOTS, id, request.command)
    _apply(request.process, task.spec.container)
    _expect_client(task)
    # A debug task needs neither addresses nor resources, so it skips the allocator and the scheduler.
    task.one_off.target_id, task.node_id = target.id, target.node_id
    task.status.state, task.status.message = TaskState.TASK_STATE_ASSIGNED, "assigned"
    tx.create(task)
    return task


def _debug_spec(service: Service, target: Task, request: CreateDebugTaskRequest) -> ServiceSpec:
    """Return a spec with the target's privileges and limits but another image.

    The node adds the user and namespaces.
    """
    own, spec = target.spec.container, ServiceSpec(annotations=service.spec.annotations)
    spec.task.container.CopyFrom(
        ContainerSpec(
            image=request.image,
            tty=request.tty,
            open_stdin=True,
            capability_add=own.capability_add,
            capability_drop=own.capability_drop,
            no_new_privileges=own.no_new_privileges,
            seccomp_unconfined=own.seccomp_unconfined,
            seccomp_profile=own.seccomp_profile,
            apparmor=own.apparmor,
            privileged=own.privileged,
            userns=own.userns,
            pid=own.pid,
        )
    )
    spec.task.container.registry_auth = login_for(spec, ServiceSpec(task=target.spec))
    spec.task.resources.limits.CopyFrom(target.spec.resources.limits)
    return spec


def _new_task(
    tx: Transaction,
    op: Operation,
    service: Service,
    slots: int,
    id: str,
    command: Sequence[str],
    *,
    keeps_volumes: bool = False,
) -> Task:
    """A task in the first free slot above `slots`."""
    if any("\0" in word for word in command):
        raise InvalidArgument("invalid command: it must not contain a NUL character")
    op.serialize()
    taken = {task.slot for task in tx.tasks.by("service", service.id) if not is_terminal(task)}
    slot = next((one for one in range(slots + 1, slots + 1 + MAX_AT_ONCE) if one not in taken), None)
    if slot is None:
        name = service.spec.annotations.name
        raise ResourceExhausted(
            f"service {name} has {MAX_AT_ONCE} such tasks already: see flota service ps {shell_words(name)}"
        )
    why = f"{op.caller_in(tx).user or 'root'} asked for it"
    task = new_task(tx.cluster, service, slot, "", TaskState.TASK_STATE_COMPLETE, op.now(), op.rng, why)
    task.id = id
    task.one_off.SetInParent()
    task.one_off.user = op.caller_in(tx).user
    task.ClearField("job_iteration")
    make_command(task, command, keeps_volumes=keeps_volumes)
    return task


def _apply(process: ProcessOptions, container: ContainerSpec) -> None:
    """Write the user's options into a new task's container. Raises InvalidArgument."""
    if not process.ListFields():
        return
    given = ContainerSpec(image=container.image, user=process.user, dir=process.dir, command=process.entrypoint)
    for name, equals, value in (one.partition("=") for one in process.env):
        # The node expands templates in a task's environment. Escape them, so that the user's values stay literal, as in
        # `exec`.
        given.env.append(name + equals + value.replace("{{", '{{"{{"}}'))
    check_container(given)
    names = {one.partition("=")[0] for one in given.env}
    container.env[:] = [one for one in container.env if one.partition("=")[0] not in names]
    if given.command:
        del container.command[:]
    container.MergeFrom(given)


def _place_with_data(tx: Transaction, service: Service, task: Task) -> None:
    """Pin the task to a node that has its volumes, unless the volumes already restrict its placement.

    On any other node, the task would get new, empty volumes.
    """
    names = local_volumes(task, tx)
    if not names or follows_volumes(task, tx):
        return
    replicas = resolver_of(tx).by_preference(filter(has_run, tasks_of(tx, service.id, REPLICAS)))
    nodes = [tx.nodes.get(one.node_id) for name in names for one in mounting(name, replicas)]
    nodes += [node for name in names for node in tx.nodes.by("volume", name)]
    if holders := [node for node in nodes if node is not None and constraints_hold(task, node)]:
        active = NodeAvailability.NODE_AVAILABILITY_ACTIVE
        chosen = max(holders, key=lambda node: is_node_ready(node) and availability(node) == active)
        task.spec.placement.constraints.append(f"node.id=={chosen.id}")


def _expect_client(task: Task) -> None:
    task.one_off.attached = True
    # Disable logging: viewers can read logs, and this task's input and output may contain secrets or whole databases.
    task.log_driver.CopyFrom(Driver(name=log_drivers.NONE))


def _sole_volumes(tx: Transaction, service: Service, task: Task) -> list[str]:
    """Return the volumes that the task will write exclusively.

    Raises FailedPrecondition if another writer may exist.
    """
    name, tasks = service.spec.annotations.name, tx.tasks.by("service", service.id)
    has_slots = not is_job(service)
    slot_command = f"`flota run --volumes {shell_words(name)}.{'NODE' if is_global(service.spec) else 'SLOT'} COMMAND`"
    for mount in claims_of(task).volumes.mounts:
        if ".Task.Slot" in mount.source:
            remedy = f"name one, as in {slot_command}" if has_slots else "use exec"
            raise FailedPrecondition(f"each replica of service {name} has its own volume {mount.source}: {remedy}")
    volumes = [expand(mount.source, task, None) for mount in written_alone(service).mounts]
    for volume in volumes:
        if other := one_offs.waits_for(tasks):
            raise FailedPrecondition(f"volume {volume} has one writer at a time: wait for {other}")
        # A crashing service may have no running task right now, but its next task can start at any moment.
        if max_replicas(service.spec) and not is_idle(service):
            stop = maintenance.stop_first(name)
            if has_slots:
                stop += f", or name a task that cannot start, as in {slot_command}"
            raise FailedPrecondition(f"volume {volume} has one writer at a time: " + stop)
        if writer := next((one for one in mounting(volume, tasks) if not is_terminal(one)), None):
            raise FailedPrecondition(f"volume {volume} has one writer at a time: task {task_name(writer)} still runs")
    return volumes
