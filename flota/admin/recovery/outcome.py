"""Reads the result of a recovery from the services' rollouts and from the list of problems."""

import asyncio
import time

from flota.client.problems import list_problems
from flota.client.rollouts import stored_or_evaluated, watch_with_rollouts
from flota.client.session import Session
from flota.client.waiting import are_confirmed
from flota.client.watch import Selector, View
from flota.specs.messages.problems import FIREWALL_CLOSED_CODE
from flota.specs.recovery import DRILL_HOLD
from flota.specs.rollout.status import FAILURES
from flota.specs.rollout.updates import update_mark
from flota.specs.services.convergence import Convergence
from flota.specs.services.service_tasks import is_idle, is_job, is_scheduled
from flota.specs.services.stability import Stability, Stuck
from flota.specs.stacks.reruns import is_pending, rerun_of
from flota.specs.task_states import is_terminal
from flota.terminal.output.problems import problem_line
from flota.terminal.output.screen import echo
from flota.v1.objects_pb2 import Service, Task
from flota.v1.problems_pb2 import Problem
from flota.v1.recovery_pb2 import Recovery
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import RolloutCause, TaskState

_COMPLETE = TaskState.TASK_STATE_COMPLETE
_POLL_INTERVAL = 1.0
# Seconds for which a task may lack a node, or a critical problem may be open, before the command fails.
_GRACE = 30.0
# Problems that do not fail a recovery. They are expected after downtime or the loss of a backup target, and affect only
# future backups.
_ABOUT_NEXT_BACKUPS = ("backup-failed", "backup-overdue")
# Code prefixes of the problems that a drill cannot resolve.
_UNSOLVABLE_IN_DRILLS = ("backup-", "certificate-", "floating-address-", "reboot-")


def _is_rerunning(service: Service) -> bool:
    return is_pending(service) and not is_idle(service) and bool(service.rerun.task_id or not service.waits_for)


class Outcome:
    """Tracks whether each recovered service runs. After one service fails, the wait for the others continues."""

    def __init__(self, recovery: Recovery, stall_timeout: float | None) -> None:
        self.running: set[str] = set()
        # Failure reasons by service name.
        self.failed: dict[str, str] = {}
        self.skipped: dict[str, str] = {}
        # Jobs that ended in the lost swarm. Counting them as failures would force the user to repeat or remove them.
        self.ended_jobs: dict[str, str] = {}
        # Why a rerun has failed. The services that have waited for it start nevertheless.
        self.failed_reruns: dict[str, str] = {}
        self._recovery, self._stall_timeout = recovery, stall_timeout
        self._waits: dict[str, tuple[Convergence, Stability]] = {}
        self._grace = min(_GRACE, stall_timeout or _GRACE)

    async def wait(self, session: Session) -> None:
        """Wait until every service is running, has failed or is skipped."""
        selectors = [Selector(kind=kind) for kind in ("service", "task", "node")]
        while True:
            await watch_with_rollouts(session, selectors, (), self._is_decided, lambda: _POLL_INTERVAL)
            running = [wait for one, wait in self._waits.values() if one.service.spec.annotations.name in self.running]
            if await are_confirmed(session, running):
                return

    async def open_problems(self, session: Session) -> list[str]:
        """Give the critical problems time to clear. Return those that fail the recovery, and warn of the others."""
        deadline = time.monotonic() + self._grace
        while True:
            problems = await list_problems(session)
            critical = list(filter(self._is_relevant, problems))
            excused = _UNSOLVABLE_IN_DRILLS if self._recovery.drill else _ABOUT_NEXT_BACKUPS
            blocking = [one for one in critical if not one.code.startswith(excused)]
            if not blocking or time.monotonic() >= deadline:
                break
            await asyncio.sleep(_POLL_INTERVAL)
        for problem in (one for one in critical if one not in blocking):
            echo(f"Warning: {problem.text}", err=True)
        # Such a port may be closed on purpose, so only the user can tell whether a site is down.
        for problem in (one for one in problems if one.code == FIREWALL_CLOSED_CODE):
            echo(f"Warning: {problem_line(problem)}", err=True)
        return list(map(problem_line, blocking))

    def _is_relevant(self, problem: Problem) -> bool:
        is_open = problem.severity >= Problem.SEVERITY_CRITICAL and not problem.HasField("acknowledgement")
        is_untested = problem.kind == "service" and self.skipped.get(problem.name)
        return is_open and not is_untested and problem.code != "recovery-unfinished"

    def _is_decided(self, view: View) -> bool:
        now = time.monotonic()
        for service in view.services.values():
            if service.id not in self._waits:
                convergence = Convergence(service, old_update=update_mark(service))
                self._begin_wait(convergence, now)
                if is_pending(service) and not service.HasField("recovery_hold"):
                    what = "Job" if service.rerun.HasField("job_run") else "The release command of"
                    when = "when the service starts" if is_idle(service) else "on the restored data"
                    echo(f"{what} {service.spec.annotations.name} runs again {when}.")
            convergence = self._waits[service.id][0]
            convergence.service, convergence.nodes = service, view.nodes
            if view.is_first:
                convergence.tasks.clear()
        for message in view.changes:
            if (wait := self._waits.get(message.object.task.service_id)) is not None:
                wait[0].observe_task(message.object.task, message.kind == StoreAction.KIND_REMOVE)
        # A service that was stable may fail while another one starts.
        self.running.clear()
        by_name = {service.spec.annotations.name: service for service in view.services.values()}
        rerunning = {name for name, one in by_name.items() if _is_rerunning(one)}
        self.failed_reruns = {
            name: rerun.failure for name, one in by_name.items() if (rerun := rerun_of(one)) and rerun.failure
        }
        for service in view.services.values():
            if service.spec.annotations.name not in self.failed:
                convergence = self._waits[service.id][0]
                convergence.stored = stored_or_evaluated(view.rollouts.get(service.id), convergence, now)
                if service.waits_for and rerunning - self.failed.keys():
                    # A migration may take longer than the timeout.
                    self._begin_wait(convergence, now)
                self._judge(service, now)
        decided = self.running | self.failed.keys() | self.skipped.keys() | self.ended_jobs.keys()
        decided |= {name for name in self.failed_reruns if by_name[name].rerun.HasField("job_run")}
        return by_name.keys() <= decided

    def _begin_wait(self, convergence: Convergence, now: float) -> None:
        id = convergence.service.id
        self._waits[id] = convergence, Stability({id: convergence}, now, self._stall_timeout)

    def _judge(self, service: Service, now: float) -> None:
        name, hold = service.spec.annotations.name, service.recovery_hold.reason
        dependencies = [one.service for one in service.spec.depends_on if service.waits_for]
        if hold.startswith(DRILL_HOLD):
            self.skipped[name] = f"a drill does not start it, because {hold.partition(': ')[2]}"
        elif hold:
            self.failed[name] = f"it waits for {hold}"
        elif (
            is_idle(service)
            or is_scheduled(service)
            or (service.spec.HasField("replicated") and not service.spec.replicated.replicas)
        ):
            self.skipped[name] = ""
        elif name in self.failed_reruns and service.rerun.HasField("job_run"):
            return
        elif any(other in self.failed or other in self.ended_jobs for other in dependencies):
            self.failed[name] = f"it waits for {service.waits_for}"
        elif any(self.skipped.get(other) for other in dependencies):
            self.skipped[name] = f"it waits for {service.waits_for}"
        else:
            convergence, stability = self._waits[service.id]
            try:
                is_stable = stability.check(now)
            except Stuck as stuck:
                if is_pending(service) and service.rerun.HasField("job_run") and convergence.rollout.cause in FAILURES:
                    # The leader is about to record the failure.
                    return
                unfinished = [one for one in convergence.tasks.values() if one.status.state != _COMPLETE]
                ended = list(filter(is_terminal, unfinished)) if stability.progress[service.id].failure else []
                is_inherited = is_job(service) and bool(ended) and all(map(self._is_of_lost_swarm, ended))
                reasons = self.ended_jobs if is_inherited else self.failed
                reasons[name] = stability.progress[service.id].failure or str(stuck)
                return
            rollout = convergence.rollout
            if is_stable and not is_pending(service):
                self.running.add(name)
            elif rollout.cause == RolloutCause.ROLLOUT_CAUSE_NO_NODE and now >= stability.stalled_since + self._grace:
                self.failed[name] = rollout.message

    def _is_of_lost_swarm(self, task: Task) -> bool:
        # Check the creation time first: the replacement of a lost node inherits its task of an at-most-once global job,
        # so the node ID does not identify that task.
        if 0 < task.meta.created_at.seconds < self._recovery.began_at.seconds:
            return True
        return any(one.id == task.node_id for one in self._recovery.nodes) if task.node_id else task.status.lost
