"""Waits until services have converged, with one Watch stream for all of them. A Display gets the progress."""

import time
from collections.abc import Callable, Collection, Mapping, Sequence

from flota.client.errors import NotConverged
from flota.client.reconnect import until_answered
from flota.client.rollouts import stored_or_evaluated, watch_with_rollouts
from flota.client.session import Session
from flota.client.watch import Selector, View
from flota.specs.messages.diagnostics import Wording, diagnostic_of
from flota.specs.rollout.updates import is_retried_rollback, update_mark
from flota.specs.services.convergence import Convergence, Goal, Progress
from flota.specs.services.stability import Stability, Stuck
from flota.specs.services.task_warnings import about_dead_paths
from flota.v1.control_pb2 import ConfirmTasksRequest
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.store_pb2 import StoreAction
lazy from flota.client.logs import last_lines

REDRAW_SECONDS = 0.1
_LOG_LINES = 10


async def failure_report(session: Session, reason: Wording, task_id: str, advice: Sequence[Wording]) -> NotConverged:
    """Return the error with the reason, the last log lines of the failed task (if any), and the advice."""
    return NotConverged([reason, *advice], log=await last_lines(session, task_id, _LOG_LINES) if task_id else [])


async def are_confirmed(session: Session, waits: Collection[Stability]) -> bool:
    """Ask the nodes whether the tasks that satisfied `waits` are still running. If not, the caller keeps waiting."""
    request = ConfirmTasksRequest(task_ids=[id for wait in waits for id in wait.to_confirm()])
    if not request.task_ids:
        return True
    answer = await until_answered(session, lambda: session.control.ConfirmTasks(request))
    unconfirmed = set(answer.unconfirmed_ids)
    for wait in waits:
        wait.doubt(unconfirmed)
    return not unconfirmed


class Waiter:
    """Waits until a set of services has converged."""

    def __init__(
        self,
        session: Session,
        services: Sequence[Service],
        display: Display | None = None,
        rollback_wanted: bool = False,
        goals: Mapping[str, Goal] | None = None,
        stall_timeout: float | None = None,
    ) -> None:
        """`goals` maps service ids to goals; the default goal is STABLE.

        The wait fails after `stall_timeout` seconds without progress, plus the update's configured pauses. None means
        no limit.
        """
        self._session = session
        self._nodes: Mapping[str, Node] = {}
        self._spec_versions = {service.id: service.spec_version.index for service in services}
        self._services = {
            service.id: Convergence(
                service,
                old_update=update_mark(service),
                rollback_wanted=rollback_wanted or is_retried_rollback(service),
                goal=(goals or {}).get(service.id, Goal.STABLE),
            )
            for service in services
        }
        self._display = display or Display()
        self._stability = Stability(self._services, time.monotonic(), stall_timeout)

    def history(self, tasks: Sequence[Task]) -> None:
        """Register tasks that existed before the change, so that their failures are ignored."""
        for task in tasks:
            if task.service_id in self._services:
                self._services[task.service_id].remember_history([task])

    async def run(self, warn: Callable[[str], None] | None = None) -> None:
        """Return when all services are stable. `warn` defaults to that of the session. Raises NotConverged."""
        warn = warn or self._session.warn
        ids = list(self._services)
        selectors = [Selector(kind="service", ids=ids), Selector(kind="task", service_ids=ids), Selector(kind="node")]
        try:
            while True:
                await watch_with_rollouts(self._session, selectors, ids, self._is_stable, self._next_check)
                if await are_confirmed(self._session, [self._stability]):
                    break
        except Stuck as stuck:
            self._display.drop_details()
            raise await failure_report(self._session, diagnostic_of(stuck), stuck.task_id, stuck.advice) from None
        finally:
            self._display.close()
        for id, convergence in self._services.items():
            if convergence.service.spec_version.index != self._spec_versions[id]:
                name = convergence.service.spec.annotations.name
                warn(f"service {name} was changed again meanwhile, and has converged to that later spec")
            for warning in convergence.warnings():
                warn(warning)
        tasks = (task for convergence in self._services.values() for task in convergence.tasks.values())
        for warning in about_dead_paths(tasks, self._nodes.values()):
            warn(warning)

    def _is_stable(self, view: View) -> bool:
        self._nodes = view.nodes
        kinds = {message.object.WhichOneof("kind") for message in view.changes}
        only_tasks_changed = not view.is_first and kinds <= {"task", "rollout"}
        for service_id, convergence in self._services.items():
            if service_id not in view.services:
                raise NotConverged(f"service {convergence.service.spec.annotations.name} was removed")
            convergence.service = view.services[service_id]
            convergence.nodes = view.nodes
            convergence.only_tasks_changed = only_tasks_changed
            if view.is_first:
                convergence.tasks.clear()
        for message in view.changes:
            obj = message.object
            if obj.task.service_id in self._services:
                self._services[obj.task.service_id].observe_task(obj.task, message.kind == StoreAction.KIND_REMOVE)
        now = time.monotonic()
        for service_id, convergence in self._services.items():
            convergence.stored = stored_or_evaluated(view.rollouts.get(service_id), convergence, now)
        return self._stability.check(now, self._display)

    def _next_check(self) -> float | None:
        """Seconds until the next timeout check or redraw, or None if neither is pending."""
        dues = [self._stability.next_check(time.monotonic())]
        if self._display.due:
            dues.append(REDRAW_SECONDS)
        if self._stability.counting_down:
            dues.append(1.0)  # Wake up every second to show the countdown.
        return min((due for due in dues if due is not None), default=None)


class Display:
    """Shows progress; this base class shows nothing."""

    due = False

    def show(self, name: str, progress: Progress, seconds_left: float | None) -> None:
        """Show the progress of service `name`. `seconds_left` is the time until it is stable; None if not ready."""

    def note(self, text: str) -> None:
        """Show a line once."""

    def drop_details(self) -> None:
        """Remove, if possible, what the error of a failed wait will repeat."""

    def close(self) -> None:
        """End the display."""
