"""All tasks of this node: a controller for each, driven by the managers' assignments and recorded in the journal.

After a worker restart, `start` creates controllers for the existing containers without waiting for a manager. A task
without a container waits for the managers, because it needs secrets and networks. A container that is missing from the
journal is kept until the assignments arrive, because the managers may still know its task.
"""

import asyncio
import copy
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from posixpath import normpath

import structlog

from flota.base.background import cancel
from flota.base.fairness import current_owner
from flota.specs.access.ownership import queue_owner
from flota.specs.networks.listening_ports import (
    reported_ports,
)
from flota.specs.task_states import is_replica, is_sent_as_set_aside, short_name
from flota.specs.volumes import kept_paths
from flota.specs.volumes.claims import Claims, claims_of
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import ContainerHealth, OnLoss, TaskState, TaskStatus
from flota.worker import metrics
from flota.worker.kept_files.task_directories import save_latest
from flota.worker.runtime.container import ContainerState
from flota.worker.tasks.adoption import Found
from flota.worker.tasks.clients import Clients
from flota.worker.tasks.controller import Controller, Owner
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.journal import Journal, Remembered
from flota.worker.tasks.state_machine import COMPLETE, READY, RUNNING, STARTING, is_over
from flota.worker.tasks.template import as_it_runs

_log = structlog.get_logger("tasks")

type Report = Callable[[str, TaskStatus], None]

# A change of these fields of a task must outlast the worker.
_JOURNALED = ("desired_state", "saved_volumes", "implicit_mounts", "inherited_volumes")


class Tasks:
    """The task controllers of a node.

    `report` receives each status for the managers. `forgotten` receives each task that is completely removed.
    """

    def __init__(
        self,
        parts: TaskDependencies,
        journal: Journal,
        report: Report,
        forgotten: Callable[[Task], None] = lambda task: None,
    ) -> None:
        self._parts = parts
        self._journal = journal
        self._report = report
        self._forgotten = forgotten
        self._owner = Owner(
            observed=self._observed,
            record_ending=self._record_ending,
            predecessor=self._predecessor,
            kept_volumes=lambda: {one for other in self._controllers.values() for one in other.kept_volumes},
            recorded=journal.written,
            sync_status=journal.sync,
        )
        self._controllers: dict[str, Controller] = {}
        self._running: dict[str, asyncio.Task[None]] = {}
        # Containers that have no controller yet.
        self._unassigned: dict[str, ContainerState] = {}
        # For metrics: when each task that has not run yet got its controller.
        self._starting_since: dict[str, float] = {}
        self._closed = False

    # Queries.

    def __len__(self) -> int:
        return len(self._controllers)

    def get(self, task_id: str) -> Task | None:
        """Return a task of this node. An ended task is included until the managers delete it."""
        controller = self._controllers.get(task_id)
        return controller.task if controller is not None else None

    def all(self) -> list[Task]:
        """All tasks of this node, including ended ones. May be called from another thread."""
        return [controller.task for controller in list(self._controllers.values())]

    def status(self, task_id: str) -> TaskStatus | None:
        """The status of a task."""
        controller = self._controllers.get(task_id)
        return controller.status if controller is not None else None

    def image_id(self, task_id: str) -> str:
        """The id of a task's image; empty before the task is prepared."""
        controller = self._controllers.get(task_id)
        return controller.prepared.image_id if controller is not None and controller.prepared is not None else ""

    def health(self, task_id: str) -> ContainerHealth | None:
        """Results of a task's health checks; None without one."""
        controller = self._controllers.get(task_id)
        return controller.health if controller is not None else None

    def clients(self, task_id: str) -> Clients | None:
        """The attached clients of an interactive one-off task."""
        controller = self._controllers.get(task_id)
        return controller.clients if controller is not None else None

    def only_reads(self, container_id: str, volume: str) -> bool:
        """Whether the container belongs to a task that cannot write to the volume."""
        task = self.get(container_id)
        return task is not None and volume not in self._written_volumes(task)

    @property
    def running(self) -> int:
        """The number of running programs."""
        return sum(controller.runs for controller in self._controllers.values())

    @property
    def may_fail_over(self) -> bool:
        """Whether a task that has not ended, such as one in its restart delay, has a volume with on-loss=copy."""
        tasks = (one.task for one in self._controllers.values() if not is_over(one.status.state))
        mounts = (mount for task in tasks for mount in task.spec.container.mounts)
        return any(mount.volume_on_loss == OnLoss.ON_LOSS_COPY for mount in mounts)

    def running_ids(self) -> list[str]:
        """The tasks whose programs run, and that were not evicted."""
        return [one.id for one in self._controllers.values() if one.runs and not one.eviction]

    def by_state(self) -> Mapping[str, int]:
        """The number of tasks in each state. May be called from another thread."""
        return Counter(short_name(controller.status.state).lower() for controller in list(self._controllers.values()))

    # Changes.

    def start(self, remembered: Mapping[str, Remembered], found: Mapping[str, ContainerState]) -> None:
        """Adopt the tasks in the journal and the containers `found` from earlier workers."""
        self._unassigned = dict(found)
        for known in remembered.values():
            controller = self._make(known.task, known)
            if not controller.needs_managers:
                self._run(controller)

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        """Apply changes of tasks (other kinds are skipped). `complete`: there are no other tasks."""
        if self._closed:
            return
        seen = set()
        for change in changes:
            if change.WhichOneof("item") != "task" or change.task.attachment_of:
                continue
            if change.action == AssignmentChange.ACTION_REMOVE:
                self._remove(change.task.id)
            else:
                seen.add(change.task.id)
                self._assign(change.task)
                # Restored managers may assign a removed task again, after they have rejected the report of its end.
                is_back = self._controllers[change.task.id].is_removed
                if complete or is_back or change.task.HasField("set_aside"):
                    self._report_again(change.task)
        if complete:
            for task_id in [one for one in self._controllers if one not in seen]:
                self._remove(task_id)
            self._remove_unassigned()

    def reopen(self) -> None:
        """Accept tasks again: the node joins a cluster."""
        self._closed = False

    async def remove_all(self, kill: bool) -> int:
        """Stop and remove all tasks, for a node that leaves the cluster. No new tasks are accepted until `reopen`.

        Returns the number of tasks. Stuck tasks are not awaited; their removal continues in the background.
        """
        self._closed = True
        self._remove_unassigned()
        count = len(self._controllers)
        # A directory is deleted with the task that created it, which may be any earlier one of its service.
        with_files = {one.task.service_id for one in self._controllers.values() if one.volumes.may_have_files}
        for task_id in [one.id for one in self._controllers.values() if one.task.service_id not in with_files]:
            self._remove(task_id)
        if kill:
            await asyncio.gather(*(controller.kill() for controller in self._controllers.values()))
        for failure in await self.save_volumes():
            _log.warning("leaving deletes files", reason=failure)
        for task_id in list(self._controllers):
            self._remove(task_id)
        running = [(self._controllers[task_id], one) for task_id, one in self._running.items()]
        await asyncio.gather(*(controller.unless_it_hangs(asyncio.wait([one])) for controller, one in running))
        if self._running:
            _log.warning("tasks that hang stay on this machine", tasks=list(self._running))
        self._journal.compact()
        await self._journal.written()
        return count

    async def save_volumes(self) -> list[str]:
        """Stop the tasks that may have files in a VOLUME, and save those. Return a line for each failure."""
        with_files = {one.id for one in self._controllers.values() if one.volumes.may_have_files}
        await self._end(lambda task: task.id in with_files)
        return await save_latest([one.volumes for one in self._controllers.values() if not one.is_removed])

    async def evict(self, task_id: str, reason: str) -> None:
        """Kill a running task, which fails with `reason`. Returns when its writable layer is deleted."""
        controller = self._controllers[task_id]
        await controller.evict(reason)
        await controller.cleared.wait()

    async def end_all(self) -> None:
        """Stop every program gracefully before the machine shuts down, and report it to the managers."""
        await self._end(lambda task: True)

    async def end_writers(self) -> list[Task]:
        """Gracefully stop the tasks that write to a volume or bind mount. No new tasks are accepted until `reopen`.

        Returns the tasks that survived SIGKILL.
        """
        self._closed = True
        return await self._end(lambda task: bool(claims_of(task).written))

    async def _end(self, is_meant: Callable[[Task], bool]) -> list[Task]:
        ending = [self._controllers[task_id] for task_id in self._running]
        ending = [controller for controller in ending if not is_over(controller.status.state)]
        ending = [controller for controller in ending if is_meant(controller.task)]
        for controller in ending:
            controller.end()
        await asyncio.gather(*(controller.unless_it_hangs(controller.cleared.wait()) for controller in ending))
        return [controller.task for controller in ending if self._parts.containers.is_alive(controller.id)]

    async def stop(self) -> None:
        """Cancel all controllers, because the worker stops. The containers keep running."""
        self._closed = True
        running = list(self._running.values())
        await cancel(*running)

    def _assign(self, task: Task) -> None:
        controller = self._controllers.get(task.id)
        if controller is None:
            controller = self._make(task, None)
            self._journal.assigned(task)
            self._run(controller)
            return
        is_news = any(getattr(controller.task, name) != getattr(task, name) for name in _JOURNALED)
        if is_news or is_over(task.status.state):
            self._journal.assigned(task)
        controller.assign(task)
        if task.id not in self._running:
            self._run(controller)

    def _report_again(self, assigned: Task) -> None:
        """Resend a status that the managers lack, for example because the manager that received it failed.

        A task that the managers presume lost is confirmed even if its status is unchanged, unless it is stopping.
        """
        controller = self._controllers[assigned.id]
        status = controller.status
        if assigned.HasField("set_aside") and self._goes_on(controller):
            confirmation = copy.deepcopy(status)
            confirmation.confirmed = True
            self._report(assigned.id, confirmation)
        elif status.state > assigned.status.state or _has_other_ports(status, assigned.status):
            self._report(assigned.id, status)

    def _goes_on(self, controller: Controller) -> bool:
        if controller.ends or controller.found_ended:
            return False
        return controller.status.state < STARTING or (
            controller.runs and self._parts.containers.is_alive(controller.id)
        )

    def _predecessor(self, successor: Controller) -> Controller | None:
        """Return a local task that must block the start of `successor`, if any.

        Blocking tasks are: an unwanted task of the same slot that still runs, a task that has completed the same job,
        or a stopping writer of the same volumes. A start-first or waking task waits only if it has writable mounts.
        """
        task = successor.task
        takes_over = kept_paths.inherited(task.inherited_volumes) and not task.inherited_volumes.starts_beside
        writes = claims_of(task).written.mounts or takes_over
        if not task.service_id or not (writes or (task.replaces and not task.on_trial)):
            return None
        for other in self._controllers.values():
            same_slot = other.task.slot == task.slot and other.task.service_id == task.service_id
            if same_slot and _holds_up(other, task):
                return other
        return self._stopping_writer(task) if writes else None

    def _stopping_writer(self, task: Task) -> Controller | None:
        """Return a stopping task that may still write to a volume or bind source of `task`.

        A task whose service was already writing beside that of `task` is no danger, however long it takes to stop.
        """
        stopping = [other for other in self._controllers.values() if other.ends and other.may_write]
        volumes = self._written_volumes(task) if stopping else set()
        for other in stopping:
            if (common := volumes & self._written_volumes(other.task)) and not self._wrote_beside(task, other, common):
                return other
        return None

    def _wrote_beside(self, task: Task, other: Controller, common: set[str]) -> bool:
        """Whether a replica of the task's service has written to all this storage while `other` ran."""
        if not other.status.container.HasField("started_at") or not is_replica(other.task):
            return False
        since = other.status.container.started_at.ToNanoseconds()
        return any(
            own.task.service_id == task.service_id
            and is_replica(own.task)
            and (own.task.service_id, own.task.slot) != (other.task.service_id, other.task.slot)
            and own.status.container.HasField("started_at")
            # The last status of a task that has ended has the time of its end.
            and (own.runs or own.status.timestamp.ToNanoseconds() > since)
            and common <= self._written_volumes(own.task)
            for own in self._controllers.values()
        )

    def _written_volumes(self, task: Task) -> set[str]:
        claims = claims_of(as_it_runs(task, self._parts.node)) if claims_of(task) else Claims()
        return set(map(normpath, claims.written.sources))

    def _make(self, task: Task, known: Remembered | None) -> Controller:
        known = known or Remembered(task)
        container = self._unassigned.pop(task.id, None)
        found = Found(known.status, known.prepared, known.ending, known.stop, container)
        controller = Controller(task, self._parts, self._owner, found)
        if controller.status.state < RUNNING:
            self._starting_since[task.id] = asyncio.get_running_loop().time()
        prepared = known.prepared
        if prepared is not None and not is_over(controller.status.state):
            self._parts.images.hold(task.id, prepared.image_id, *prepared.mounted_image_ids)
        self._controllers[task.id] = controller
        return controller

    def _run(self, controller: Controller) -> None:
        running = asyncio.create_task(self._control(controller), name=f"task {controller.id}")
        self._running[controller.id] = running

    async def _control(self, controller: Controller) -> None:
        current_owner.set(queue_owner(controller.task.service_annotations))
        try:
            await controller.run()
            del self._controllers[controller.id]
            self._starting_since.pop(controller.id, None)
            self._journal.forget(controller.id)
            if self._closed and not self._controllers:
                # A task that hung ends after `remove_all` has returned.
                self._journal.compact()
            self._forgotten(controller.task)
        except Exception:  # noqa: BLE001 - logged; the other tasks are not affected
            _log.exception("a task's controller failed with an internal error", task=controller.id)
        finally:
            del self._running[controller.id]

    def _remove(self, task_id: str) -> None:
        controller = self._controllers.get(task_id)
        if controller is not None:
            controller.remove()
            if task_id not in self._running:
                self._run(controller)

    def _remove_unassigned(self) -> None:
        """Remove containers that neither the journal nor the managers know."""
        for task_id in list(self._unassigned):
            _log.warning("removing an unknown container", task=task_id)
            self._make(Task(id=task_id), None)
            self._remove(task_id)

    def _record_ending(self, controller: Controller) -> None:
        self._journal.observed(
            controller.id, controller.status, ending=controller.ending, stop=controller.stop_progress
        )

    def _observed(self, controller: Controller) -> None:
        status = controller.status
        # States before READY are not recorded: after a restart the container is created again.
        if status.state >= READY:
            prepared = controller.prepared
            is_new = status.state == READY or (status.state < RUNNING and prepared and prepared.post_start_done)
            new = prepared if is_new else None
            self._journal.observed(controller.id, status, new, controller.ending, controller.stop_progress)
        if status.state == RUNNING and (since := self._starting_since.pop(controller.id, None)) is not None:
            metrics.STARTED.inc()
            metrics.START.observe(asyncio.get_running_loop().time() - since)
        elif is_over(status.state):
            metrics.ENDED.labels(short_name(status.state).lower()).inc()
            if status.container.oom_killed and status.state == TaskState.TASK_STATE_FAILED:
                metrics.OOM_KILLED.inc()
        self._report(controller.id, status)


def _has_other_ports(status: TaskStatus, stored: TaskStatus) -> bool:
    are_equal = reported_ports(status.container) == reported_ports(stored.container)
    are_equal &= status.container.served_ports_closed == stored.container.served_ports_closed
    are_equal &= status.container.awaits_ports == stored.container.awaits_ports
    are_equal &= status.container.defers_traffic == stored.container.defers_traffic
    are_equal &= status.container.stopped_listening == stored.container.stopped_listening
    are_equal &= status.container.ipv4_ports == stored.container.ipv4_ports
    are_equal &= status.container.unreachable_ports == stored.container.unreachable_ports
    are_equal &= status.container.ports_unknown == stored.container.ports_unknown
    are_equal &= status.container.front_port_lead == stored.container.front_port_lead
    return status.state == stored.state <= RUNNING and not are_equal


def _holds_up(other: Controller, successor: Task) -> bool:
    if other.may_write:
        return other.ends or is_sent_as_set_aside(other.task)
    # A completed task of the same job run blocks its replacement, which the managers cancel once they learn of the
    # success.
    same_run = successor.HasField("job_iteration") and other.task.job_iteration == successor.job_iteration
    return same_run and other.status.state == COMPLETE
