"""Problems of long-running services: too few ready tasks, crash loops, and images that exist on only one node."""

import math
from collections.abc import Sequence
from itertools import islice

from flota.manager.clocks.clock import seconds
from flota.manager.homes.placement import maintenance
from flota.manager.operations.services.statuses import status_of
from flota.manager.operations.updates.update_status import is_under_way
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.problems.model import ADVICE, CRITICAL, WARNING, Code, Findings, View, each_service
from flota.manager.problems.rules.deploys import failed_update_id
from flota.manager.problems.rules.nodes import DOWN
from flota.manager.reports.availability import may_be_paused
from flota.manager.store import tasks_of
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, offer
from flota.specs.networks.listening_ports import SHORT_TIMEOUT, exposed_ports, has_open_target
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import (
    Phase,
    classify,
    ended_by_itself,
    is_last_resort,
    is_paced_by_ports,
    is_started_and_wanted,
    lacks_listed_port,
    predates_boot,
    was_assigned,
)
from flota.specs.rollout.monitoring import is_crash_looping, stopped_at
from flota.specs.rollout.port_hints import WAIT_FOR_PORTS, port_hint
from flota.specs.services.restart_policy import delay_of
from flota.specs.services.service_tasks import (
    at_rest,
    is_idle,
    is_job,
    is_outdated,
    may_end,
    place_of,
    quoting_task,
    reason,
)
from flota.specs.services.task_images import images_of, only_copy_warnings
from flota.specs.services.task_templates import expand
from flota.specs.task_states import ORCHESTRATED, is_presumed_lost, is_replica, is_terminal, is_wanted
from flota.specs.volumes import kept_paths
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.writers import is_global, is_only_writer
from flota.specs.volumes.written_folders import folder_remedies, listed, written_folders
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.releases_pb2 import Gate
from flota.v1.types_pb2 import NodeState, RestartPolicy, TaskState

# Crashes up to this many seconds apart deserve an alert, even if they are too rare to fail a command.
_MAX_CRASH_INTERVAL = 1800.0
# Seconds for which a task has to run before it counts as one that keeps running.
_MIN_RUN = 30.0
# Seconds after a task's last report in which its node ends the wait for an unpublished port, and reports that.
_PORT_WAIT = SHORT_TIMEOUT + 15.0
# Seconds in which a node that has become ready reports its images, or copies those that no other node could keep.
_SECOND_COPY_WAIT = 60.0

REPLICAS = Code(
    "service-replicas",
    "replicas",
    WARNING,
    meaning="A service has fewer ready tasks than it should, beyond those that a rolling update may take away. It is "
    "critical if no task is ready. The problem stays pending while new tasks are within their health check's start "
    "period. It is advice while a service without ports and routes has exited with status 0, and waits for its "
    "restart delay.",
    delay=60,
    cumulative=True,
    short_id=True,
)
CRASHING = Code(
    "service-crashing",
    "replicas",
    WARNING,
    meaning="A replica has crashed or run out of memory three times, less than 30 minutes apart. The problem clears "
    "when its task has run much longer than the crashed ones.",
    remedy="Read `flota logs SERVICE`. See also [Memory](memory.md#when-a-node-is-full), and [repairing a "
    "volume](one-offs.md#the-volume-of-a-task-that-cannot-start).",
)
REPEATING = Code(
    "service-repeating",
    "replicas",
    ADVICE,
    meaning="A replica of a stack's service keeps exiting with status 0 and being restarted, and its file sets no "
    "restart policy. Docker Compose runs a service without `restart` only once.",
    remedy='Set `restart: "no"` or `restart: always`.',
)
IMAGE_ON_ONE_NODE = Code(
    "image-on-one-node",
    "copies",
    WARNING,
    meaning="The image of a service is on only one node, and in no registry. The service cannot start again if that "
    "node is lost.",
    remedy="Push the image to a registry and update the service, or make a second node available.",
    short_id=True,
)


@each_service
def replicas(view: View, service: Service) -> Findings:
    if is_job(service) or is_idle(service):
        return
    tasks = tasks_of(view.store, service.id, ORCHESTRATED)
    status = status_of(service, tasks, view.store.nodes.get, view.now)
    phases = [classify(task, view.store.nodes.get(task.node_id)) for task in tasks if is_replica(task)]
    ready = phases.count(Phase.READY)
    closed = phases.count(Phase.PORTS_CLOSED)
    # The tasks of a disconnected node count as ready, because they may still serve. `node-disconnected` reports them.
    running = [task for task in tasks if is_replica(task) and is_started_and_wanted(task)]
    phases_of_running = [classify(task, view.store.nodes.get(task.node_id)) for task in running]
    unready, wanted = phases_of_running.count(Phase.UNHEALTHY), status.desired_tasks
    name = service.spec.annotations.name
    if service.spec.HasField("global"):
        wanted += status.given_up_tasks
        if not wanted and service.spec.endpoint.ports and not at_rest(service, tasks):
            text = f"service {name} publishes a port, but runs on no node"
            yield REPLICAS.problem(
                service, text, offer(f"flota service explain --nodes {shell_words(name)}"), severity=CRITICAL
            )
    else:
        wanted -= status.completed_tasks
    ready = ready or sum(
        phase is Phase.STARTING and _serves_while_starting(task)
        for task, phase in zip(filter(is_replica, tasks), phases, strict=True)
    )
    if ready >= wanted:
        return
    if ready + _between_runs(view, service, tasks) >= wanted:
        text = f"service {name} has exited with status 0, and starts again after its restart delay"
        fix = offer(f"flota logs {shell_words(name)}") + "; for periodic work, create a job with --schedule"
        yield REPLICAS.problem(service, text, fix, part="delay", severity=ADVICE)
        return
    if ready and wanted - ready <= _taken_by_update(service) and not _awaited_maintenance(view, tasks):
        yield REPLICAS.undecided(service)
        return
    if ready + sum(_awaits_dropped_port(view, task) for task in tasks) >= wanted:
        yield REPLICAS.undecided(service)
        return
    starting = sum(_is_in_start_period(view, task) for task in tasks)
    text = f"service {name} has {ready} of {wanted} replicas"
    if is_expected := ready + starting >= wanted:
        why: Wording = f"{starting} in the health check's start period"
    elif unready:
        text, why = f"{text} ready", f"the health check fails in {unready}"
    elif closed:
        text, why = f"{text} ready", _why_closed(service, tasks, closed, is_any_ready=bool(ready))
    else:
        why = _why_short(view, service, tasks)
    # Keep the problem pending while new replicas start. A scale-up in several steps is one continuous problem, which
    # could outlast the code's delay.
    is_expected |= bool(ready) and ready + _new_replicas(view, service, tasks, wanted) >= wanted
    lost = _lost_nodes(view, tasks)
    has_failure = unready or lost or status.given_up_tasks or Phase.UNREACHABLE in phases_of_running
    is_expected |= ready + sum(may_be_paused(node, view.now) for node in lost) >= wanted
    command = "explain" if Phase.UNSCHEDULABLE in phases and not lost else "ps"
    yield REPLICAS.problem(
        service,
        text,
        offer(f"flota service {command} {shell_words(name)}"),
        reason=why,
        severity=WARNING if ready else CRITICAL,
        pending=is_expected,
        planned=not (has_failure or any(_follows_failure(view, task) for task in tasks)),
        cause=DOWN.id_of(lost[0]) if ready + len(lost) >= wanted else failed_update_id(view, service),
    )


def _why_closed(service: Service, tasks: Sequence[Task], count: int, *, is_any_ready: bool) -> Wording:
    """Describe the `count` running tasks that lack a port, and say whether clients still reach them."""
    ports: Wording = "any published or routed port that was served"
    if any(map(lacks_listed_port, tasks)):
        ports = "all the ports of " + WAIT_FOR_PORTS + f" {service.spec.wait_for_ports}"
    text = f"{count} running {'task does' if count == 1 else 'tasks do'} not listen on " + ports
    if not is_any_ready:
        text += f", and {'gets' if count == 1 else 'get'} the traffic only because no task is ready"
    return text + next((port_hint(task, tasks) for task in tasks if classify(task) is Phase.PORTS_CLOSED), "")


def _between_runs(view: View, service: Service, tasks: Sequence[Task]) -> int:
    """Count the replicas that have exited with status 0, and whose next start is not overdue."""
    if service.spec.routes or service.spec.endpoint.ports:
        return 0

    def rests(task: Task) -> bool:
        if task.status.state >= TaskState.TASK_STATE_RUNNING:
            return task.status.state == TaskState.TASK_STATE_COMPLETE
        before = view.store.tasks.get(task.replaces)
        has_completed = before is not None and before.status.state == TaskState.TASK_STATE_COMPLETE
        return (task.restarts.after_success or has_completed) and view.now < seconds(task.not_before) + REPLICAS.delay

    return sum(is_wanted(task) and is_replica(task) and rests(task) for task in tasks)


def _follows_failure(view: View, task: Task) -> bool:
    """Whether the task's replica is missing because of a failure, rather than an update, a drain or scaling."""
    if not (is_wanted(task) and is_replica(task)) or task.status.state == TaskState.TASK_STATE_RUNNING:
        return False
    before = view.store.tasks.get(task.replaces)
    if is_terminal(task) or before is None:
        return is_terminal(task) or task.restarts.attempts > 0
    was_lost = before.status.lost or before.evicted or is_presumed_lost(before)
    return bool(was_lost or (task.restarts.attempts and ended_by_itself(before)))


def _lost_nodes(view: View, tasks: Sequence[Task]) -> list[Node]:
    """Return the down nodes that cause missing replicas, with one entry per replica."""
    served = {place_of(task) for task in tasks if _is_running(view, task)}
    lost = {}
    for task in tasks:
        # A replacement task that finds no node counts for the node of its predecessor.
        node = view.store.nodes.get(task.node_id or task.former_node_id)
        is_held = (is_wanted(task) or is_presumed_lost(task)) and place_of(task) not in served
        if is_held and node is not None and node.status.state == NodeState.NODE_STATE_DOWN:
            lost[place_of(task)] = node
    return list(lost.values())


def _is_in_start_period(view: View, task: Task) -> bool:
    """Whether the task is in its health check's start period.

    Restarted tasks are excluded, or a service that never becomes healthy would never raise an alert.
    """
    status = task.status
    if status.state != TaskState.TASK_STATE_STARTING or task.restarts.attempts:
        return False
    # The status has the period, also the image's, once the worker has prepared the task.
    period = status.container.health_start_period.seconds or task.spec.container.healthcheck.start_period.seconds
    return bool(period) and is_wanted(task) and is_replica(task) and view.now < seconds(status.applied_at) + period


def _awaits_dropped_port(view: View, task: Task) -> bool:
    """Whether a new task only waits out a guess: its version may have dropped an unpublished port on purpose."""
    if not (is_last_resort(task) and is_paced_by_ports(task)) or task.restarts.attempts:
        return False
    is_unpublished = exposed_ports(task).isdisjoint(task.awaited_ports) and not has_open_target(task)
    return is_unpublished and view.now < seconds(task.status.applied_at) + _PORT_WAIT


def _new_replicas(view: View, service: Service, tasks: Sequence[Task], wanted: int) -> int:
    """Count recently added replicas, including those whose task has not been created yet."""
    places = {
        place_of(task) for task in tasks if is_replica(task) and task.desired_state != TaskState.TASK_STATE_REMOVE
    }
    was_changed = view.now < seconds(service.meta.updated_at) + REPLICAS.delay
    return sum(_is_new(view, task) for task in tasks) + (max(0, wanted - len(places)) if was_changed else 0)


def _is_new(view: View, task: Task) -> bool:
    """Whether the task was created a moment ago, replaces no failed task, and is starting without an error."""
    is_starting = is_wanted(task) and task.status.state < TaskState.TASK_STATE_RUNNING and not task.status.error
    is_first = is_replica(task) and not task.restarts.attempts
    return is_starting and is_first and view.now < seconds(task.meta.created_at) + REPLICAS.delay


def _taken_by_update(service: Service) -> float:
    """Return how many replicas a rolling update may make unavailable. A canary makes none unavailable."""
    if not is_under_way(service) or service.gate.stage in (Gate.STAGE_CANARY, Gate.STAGE_WAITING):
        return 0
    return UpdatePlan.of(service).parallelism or math.inf


def _is_running(view: View, task: Task) -> bool:
    node = view.store.nodes.get(task.node_id)
    return (
        is_started_and_wanted(task)
        and is_replica(task)
        and (node is None or node.status.state != NodeState.NODE_STATE_DOWN)
    )


def _awaited_maintenance(view: View, tasks: Sequence[Task]) -> str:
    """Return which command on its volume a replica waits for, or an empty string."""
    unplaced = (task for task in tasks if is_wanted(task) and not was_assigned(task))
    return next(filter(None, (maintenance.why_waits(task, view.store) for task in unplaced)), "")


def _why_short(view: View, service: Service, tasks: Sequence[Task]) -> Wording:
    if service.waits_for:
        return f"waits for {service.waits_for}"
    if why := _awaited_maintenance(view, tasks):
        return why
    if lost := _lost_nodes(view, [task for task in tasks if task.node_id]):
        return f"node {node_name(lost[0])} is down"
    for task in filter(is_wanted, tasks):
        if (node := view.store.nodes.get(task.node_id)) is not None and predates_boot(task, node):
            return f"node {node_name(node)} has restarted"
    served = {place_of(task) for task in tasks if _is_running(view, task)}
    failed = (
        task for task in tasks if task.status.error and not is_started_and_wanted(task) and place_of(task) not in served
    )
    last = max(failed, key=lambda task: task.meta.version.index, default=None)
    return quoting_task(reason(last), last) if last is not None else ""


@each_service
def crashing(view: View, service: Service) -> Findings:
    if is_job(service) or is_idle(service):
        return
    tasks = view.store.tasks.by("service", service.id)
    restarted = [task for task in tasks if task.restarts.attempts and is_wanted(task)]
    if not restarted:
        return
    crashes: dict[int | str, list[Task]] = {}
    for task in sorted(filter(_has_crashed, tasks), key=stopped_at):
        if not is_outdated(service, task, None):
            crashes.setdefault(place_of(task), []).append(task)
    loops = [
        slot
        for task in restarted
        if (slot := crashes.get(place_of(task))) and is_crash_looping(task, slot, view.now, _MAX_CRASH_INTERVAL)
    ]
    if not loops:
        return
    last, name = max((slot[-1] for slot in loops), key=stopped_at), service.spec.annotations.name
    limit = service.spec.task.resources.limits.memory_bytes
    why: Wording = ""
    if last.status.container.node_was_full:
        text = f"tasks of service {name} keep running out of memory, because their node is full"
        fix: Wording = "flota stats"
    elif last.status.container.oom_killed:
        fix = (
            offer(f"flota service update --limit-memory {shell_words((2 * limit) >> 20)}M {shell_words(name)}")
            if limit
            else "flota stats"
        )
        text = f"tasks of service {name} keep running out of memory"
    else:
        text, why = f"tasks of service {name} keep crashing", quoting_task(reason(last), last)
        fix = (
            offer(f"flota logs {shell_words(name)}")
            + _volume_repair(view, service, last)
            + _volume_renewal(service, last)
        )
    yield CRASHING.problem(service, text, fix, reason=why, cause=failed_update_id(view, service))


def _volume_renewal(service: Service, crashed: Task) -> str:
    """Return the end of a remedy for a program that a stale file in its implicit volume may keep from starting."""
    if not service.implicit_volumes:
        return ""
    command = offer(f"flota service update --renew-anon-volumes {shell_words(service.spec.annotations.name)}")
    paths = ", ".join(sorted(service.implicit_volumes))
    reports = kept_paths.reported(crashed.status.container).values()
    folders = written_folders(reports, service.spec.task.container.mounts)
    found = f"; each task finds the earlier files in {listed(folders)}: {folder_remedies(folders)}" if folders else ""
    return f"{found}; to start without the files in {paths}, which will be missing: {command}"


def _volume_repair(view: View, service: Service, crashed: Task) -> str:
    """Return the end of a remedy that says how to work on the volume of a crashed task, if it has one."""
    node = view.store.nodes.get(crashed.node_id)
    volumes = [claim for claim in claims_of(crashed).written if claim.is_volume]
    if not volumes or node is None:
        return ""
    volume = expand(max(volumes, key=lambda claim: claim.is_per_slot).source, crashed, node)
    slot = shell_words(f"{crashed.service_annotations.name}.{crashed.slot or node_name(node)}")
    command = f"flota run --volumes {slot} COMMAND"
    if not is_global(service.spec) and not any(is_only_writer(service.spec, claim.mount) for claim in volumes):
        command = f"flota service stop {shell_words(service.spec.annotations.name)}, and then {command}"
    return f"; to repair volume {volume}: {command}"


@each_service
def repeating(view: View, service: Service) -> Findings:
    if may_end(service) or is_idle(service) or STACK not in service.spec.annotations.labels:
        return
    if delay_of(service.spec.task.restart) > delay_of(RestartPolicy()):
        return
    name = service.spec.annotations.name
    if any(_repeats(view, task) for task in view.store.tasks.by("service", service.id)):
        stack = view.store.stacks.by_name(service.spec.annotations.labels[STACK])
        if stack is not None and name in stack.explicit_restarts:
            return
        text = f"service {name} keeps exiting with status 0, and is restarted each time"
        fix = 'if it is meant to run once, set restart: "no" in its Compose file; '
        yield REPEATING.problem(
            service, text, f"{fix}or: flota service update --restart-condition none {shell_words(name)}"
        )


def _repeats(view: View, task: Task) -> bool:
    if not (task.restarts.after_success and is_wanted(task)):
        return False
    before = view.store.tasks.get(task.replaces)
    if before is None or not before.restarts.after_success:
        return False
    if not task.HasField("running_since"):
        return True
    started = seconds(task.running_since)
    last_run = started - seconds(before.running_since) if before.HasField("running_since") else 0.0
    return view.now - started < max(2 * last_run, _MIN_RUN)


def _has_crashed(task: Task) -> bool:
    return task.status.state == TaskState.TASK_STATE_FAILED and ended_by_itself(task) and is_replica(task)


@each_service
def image_on_one_node(view: View, service: Service) -> Findings:
    if not service.only_copies:
        return
    # Images that only a rollback needs do not count: the service can start without them.
    needed = images_of(service.spec.task)
    for (image, node), text in zip(sorted(service.only_copies.items()), only_copy_warnings(service), strict=True):
        if image not in needed:
            continue
        name = image.partition("@")[0]
        fix = f"on {node}: flota image tag {shell_words(name)} REGISTRY/NAME && flota image push REGISTRY/NAME"
        fix += (
            "; then on a manager: "
            f"flota service update --image REGISTRY/NAME {shell_words(service.spec.annotations.name)}"
        )
        if any(mount.source == image for mount in service.spec.task.container.mounts):
            # --image would replace the service's program with the mounted files.
            fix = "make a second node available that the service may run on, or add a manager"
        is_awaited = any(_has_just_returned(view, one) for one in view.store.nodes if one.description.hostname != node)
        yield IMAGE_ON_ONE_NODE.problem(service, text, fix, pending=is_awaited, cause=_cause_of_only_node(view))
        return


def _has_just_returned(view: View, node: Node) -> bool:
    is_ready = node.status.state == NodeState.NODE_STATE_READY
    return is_ready and 0 <= view.now - seconds(node.status.since) < _SECOND_COPY_WAIT


def _cause_of_only_node(view: View) -> str:
    """If all nodes but one are down, return the ID of one of their problems."""
    nodes = view.store.nodes
    up = (node for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN)
    if len(list(islice(up, 2))) > 1:
        return ""
    return next((DOWN.id_of(node) for node in nodes if node.status.state == NodeState.NODE_STATE_DOWN), "")


def _serves_while_starting(task: Task) -> bool:
    lacks_declared_port = task.declares_ports and task.must_listen
    return is_last_resort(task) and has_open_target(task) and not lacks_declared_port
