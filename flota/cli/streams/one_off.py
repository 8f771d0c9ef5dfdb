"""Follows a task of `flota run` or `flota debug`: waits until it can start, attaches to it, and reports how it ended.

The task's stored state decides the result, not its exit code alone: a program that was stopped may exit with 0.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import grpc

from flota.cli.failures import FAILED, INTERRUPTED, OUTPUT_CLOSED, CommandFailed, discard_output
from flota.cli.streams.exec_session import Conversation
from flota.client.reconnect import until_true
from flota.client.session import Session
from flota.client.watch import Selector, View, watch_until
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import is_terminal, task_name
from flota.v1.tasks_pb2 import AttachStart, SignalTaskRequest
from flota.v1.types_pb2 import TaskState

# Seconds to wait, after the program exits, for the task's final state to be stored.
_REPORT_TIMEOUT = 60.0
# The codes of a broken connection. gRPC reports INTERNAL if a write detects the break first.
_BROKEN = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.INTERNAL)
# The prefix of a task error that only repeats the exit status.
_OWN_EXIT = "task: non-zero exit"
_NOT_RUNNING = (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND)


async def until_started(session: Session, task: Task) -> None:
    """Wait until the program of a detached task has started. Raises CommandFailed if it never will."""
    task = await _until(session, task, TaskState.TASK_STATE_RUNNING)
    if task.status.state != TaskState.TASK_STATE_RUNNING:
        exit_status(task)


async def follow(session: Session, task: Task) -> int:
    """Connect this terminal to the task until it ends; returns its exit status. Raises CommandFailed, AioRpcError."""
    task = await _until(session, task, TaskState.TASK_STATE_STARTING)
    if _is_over(task):
        return exit_status(task)
    client = _Client(session, task)
    await until_true(session, client.attach)
    if client.given_up:
        if client.given_up == INTERRUPTED:
            with suppress(grpc.aio.AioRpcError):
                await session.tasks.SignalTask(SignalTaskRequest(task=task.id))
        return client.given_up
    try:
        async with asyncio.timeout(_REPORT_TIMEOUT):
            task = await _until(session, task, TaskState.TASK_STATE_COMPLETE)
    except TimeoutError:
        raise CommandFailed(client.refusal or f"the node has not reported how task {task_name(task)} ended") from None
    status = exit_status(task)
    if why := kill_reason(task):
        session.warn(why)
    if not client.has_all_output and not task.spec.container.tty:
        problem = "the connection to it was interrupted: a part of its input or output may be missing"
        raise CommandFailed(f"the command ended with status {status}, but {problem}", status or FAILED)
    return status


def exit_status(task: Task) -> int:
    """The exit status of a program that ended by itself. Raises CommandFailed for a task that ended otherwise."""
    status = task.status
    if status.state == TaskState.TASK_STATE_COMPLETE:
        return 0
    if status.state == TaskState.TASK_STATE_FAILED and status.container.exit_code > 0:
        return status.container.exit_code
    if task.desired_state == TaskState.TASK_STATE_REMOVE:
        raise CommandFailed(f"task {task_name(task)} was removed with its service")
    decided = task.decisions[-1].text if task.interrupted and task.decisions else ""
    reason = ": ".join(dict.fromkeys(filter(None, (decided, status.error)))) or "its node stopped it"
    raise CommandFailed(f"task {task_name(task)} did not complete: {reason}")


def kill_reason(task: Task) -> str:
    """Return why the node killed the program (out of memory, full disk or expired lease), or "" if it did not."""
    status = task.status
    is_own_exit = status.error.startswith(_OWN_EXIT) and not status.container.oom_killed
    return status.error if status.state == TaskState.TASK_STATE_FAILED and not is_own_exit else ""


def _is_over(task: Task) -> bool:
    return is_terminal(task) or task.desired_state > TaskState.TASK_STATE_COMPLETE


async def _until(session: Session, task: Task, state: "TaskState.ValueType") -> Task:
    """Wait until the task has reached `state` or has ended, and return it. Warns of errors that delay its start."""
    reported: set[str] = set()

    def is_done(view: View) -> bool:
        nonlocal task
        if task.id not in view.tasks:
            raise CommandFailed(f"task {task_name(task)} was removed")
        task = view.tasks[task.id]
        if task.status.state >= state or _is_over(task):
            return True
        if (
            task.status.error
            and task.status.state < TaskState.TASK_STATE_STARTING
            and task.status.error not in reported
        ):
            reported.add(task.status.error)
            session.warn(f"the task waits: {task.status.error}")
        return False

    await watch_until(session, [Selector(kind="task", ids=[task.id])], is_done)
    return task


class _Client:
    """Attaches to the task, and reattaches after a manager fails."""

    def __init__(self, session: Session, task: Task) -> None:
        self._session, self._task = session, task
        self._was_attached = False
        # Whether one connection lasted from the start of the program to its end.
        self.has_all_output = False
        # The exit status if the user ended the connection.
        self.given_up = 0
        # Why the last attempt to attach was refused.
        self.refusal = ""

    async def attach(self, on_message: Callable[[], None]) -> bool:
        """Attach once. Return False if the connection broke. Raises AioRpcError."""
        container = self._task.spec.container
        # Only terminal input can resume after an interruption.
        stdin = container.open_stdin and (container.tty or not self._was_attached)
        start = AttachStart(task=self._task.id, stdin=stdin)
        conversation = Conversation(self._session.tasks.Attach(), start, b"", interrupts=True)
        try:
            await conversation.hold()
        except BrokenPipeError:
            # Other commands exit with 0 on a closed pipe, but here 0 would claim that the program succeeded.
            discard_output()
            self.given_up = OUTPUT_CLOSED
            return True
        except grpc.aio.AioRpcError as error:
            if error.code() in _NOT_RUNNING:
                self.refusal = error.details() or ""
                return True
            if conversation.attached is not None and error.code() in _BROKEN:
                self._was_attached = True
                self._session.warn("the connection to the task broke: reconnecting")
                on_message()
                return False
            raise
        self.given_up = conversation.given_up
        self.has_all_output = conversation.attached is not None and conversation.attached.from_start
        return True
