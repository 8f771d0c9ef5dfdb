"""The Tasks service for the tasks of this node (tasks.proto): exec, attach, forward, copy, signals, top, stats."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from copy import deepcopy
from typing import Any, Protocol

from flota.base.background import cancel
from flota.reverse_proxy.traffic import Traffic
from flota.rpc.calls import first_message
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.services.task_names import BadTaskName, TaskResolver
from flota.specs.task_states import is_running, short_name, task_name
from flota.v1 import tasks_pb2_grpc
from flota.v1.objects_pb2 import Task
from flota.v1.tasks_pb2 import (
    AttachRequest,
    AttachResponse,
    CopyRequest,
    CopyResponse,
    ExecExit,
    ExecRequest,
    ExecResponse,
    ExecStart,
    ExecStarted,
    ForwardRequest,
    ForwardResponse,
    SignalTaskRequest,
    SignalTaskResponse,
    StatsRequest,
    StatsResponse,
    TerminalSize,
    TopRequest,
    TopResponse,
)
from flota.v1.types_pb2 import TaskState, TaskStatus
from flota.worker.calls.attaching import HeldConnections, attach
from flota.worker.calls.copying import copy
from flota.worker.calls.forwarding import Connect, forward
from flota.worker.runtime.configuration.exec_spec import Execution
from flota.worker.runtime.container import BadContainer, ContainerError, signal_number
from flota.worker.runtime.execution import processes
from flota.worker.runtime.execution.exec import STDERR, CannotRun, Command, Size
from flota.worker.runtime.runtime import Runtime
from flota.worker.tasks.clients import Clients
from flota.worker.tasks.state_machine import is_over

_INTERVAL = 1.0
_LEAST_INTERVAL = 0.1
# The timeout for ps in seconds, and the default arguments of `docker top`.
_PS_LIMIT = 10.0
_PS_ARGUMENTS = ("-ef",)
# With options such as `e`, ps prints environments, which contain secrets. An unprivileged ps can read only the
# environments of its own user and group.
_UNPRIVILEGED = ("setpriv", "--reuid=65533", "--regid=65532", "--clear-groups")


class KnownTasks(Protocol):
    """The tasks of this node (implemented in worker/tasks)."""

    def all(self) -> list[Task]: ...
    def status(self, task_id: str) -> TaskStatus | None: ...


class TaskServicer(tasks_pb2_grpc.TasksServicer):
    """The Tasks servicer. Call `stop` when the worker stops."""

    def __init__(
        self,
        runtime: Runtime,
        connect: Connect,
        tasks: Callable[[], KnownTasks | None],
        node_id: Callable[[], str],
        record_event: Callable[[str, Task, Mapping[str, str]], None],
        traffic: Callable[[], Traffic | None] = lambda: None,
        clients: Callable[[str], Clients | None] = lambda task_id: None,
        hostname: str = "",
    ) -> None:
        """`tasks` returns None while the machine is not in a cluster. `record_event` receives container events."""
        self._connect = connect
        self._hostname = hostname
        self._held = HeldConnections()
        self._clients = clients
        self._record_event = record_event
        self._traffic = traffic
        self._runtime = runtime
        self._tasks = tasks
        self._node_id = node_id
        self._left: set[asyncio.Task[None]] = set()

    async def stop(self) -> None:
        """Stop monitoring the commands whose callers have disconnected."""
        await cancel(*self._left)
        await self._held.close()

    # Commands.

    async def Exec(self, requests: AsyncIterator[ExecRequest], context: Any) -> AsyncIterator[ExecResponse]:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""
        first = await first_message("an exec", requests)
        start = first.start
        task = self.named(start.task)
        stack = AsyncExitStack()
        async with AsyncExitStack() as here:
            try:
                command = await stack.enter_async_context(
                    self._runtime.commands.interactive(task.id, _execution(start))
                )
            except CannotRun as error:
                yield ExecResponse(exit=ExecExit(code=error.code, error=str(error)))
                return
            except BadContainer as error:
                raise InvalidArgument(str(error)) from None
            except ContainerError as error:
                raise FailedPrecondition(str(error)) from None
            session = _ExecSession(command)
            here.callback(lambda: self._leave(command, stack, detached=session.detached or start.detach))
            stack.push_async_callback(self._record_end, task, self._record_start(task, start), command)
            yield ExecResponse(started=ExecStarted(task_id=task.id, node_id=self._node_id(), pid=command.pid))
            listening = asyncio.create_task(session.listen(requests), name="exec: input")
            here.push_async_callback(cancel, listening)
            async for kind, data in command.output():
                if not start.detach:
                    yield ExecResponse(stderr=data) if kind == STDERR else ExecResponse(stdout=data)
            if not session.detached:
                yield ExecResponse(exit=ExecExit(code=await command.wait()))

    def _record_start(self, task: Task, start: ExecStart) -> dict[str, str]:
        """Record Docker's exec_create and exec_start events, and return their attributes."""
        about = {"execID": start.id or secrets.token_hex(32)}
        for action in ("exec_create", "exec_start"):
            self._record_event(f"{action}: {' '.join(start.command)}", task, about)
        return about

    async def _record_end(self, task: Task, about: dict[str, str], command: Command) -> None:
        self._record_event("exec_die", task, about | {"exitCode": str(await command.wait())})

    def _leave(self, command: Command, stack: AsyncExitStack, *, detached: bool) -> None:
        """Clean up after the caller has disconnected: stop the command, or let it keep running if it is detached."""

        async def finish() -> None:
            async with stack:
                if detached:
                    await command.drain()
                elif not command.has_ended:
                    await command.end()

        self._keep(finish())

    def _keep(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name="exec: afterwards")
        self._left.add(task)
        task.add_done_callback(self._left.discard)

    async def Attach(self, requests: AsyncIterator[AttachRequest], context: Any) -> AsyncIterator[AttachResponse]:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""
        first = await first_message("an attach", requests)
        start = first.start
        task = self._held.task_to_resume(start) or self.named(start.task)
        attached = attach(self._runtime, task, self._node_id(), start, requests, self._clients(task.id), self._held)
        async with aclosing(attached) as answers:
            async for answer in answers:
                yield answer

    async def Forward(self, requests: AsyncIterator[ForwardRequest], context: Any) -> AsyncIterator[ForwardResponse]:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""
        first = await first_message("a forwarded connection", requests)
        async with aclosing(forward(self._connect, self.named(first.start.task), first.start, requests)) as answers:
            async for answer in answers:
                yield answer

    async def Copy(self, requests: AsyncIterator[CopyRequest], context: Any) -> AsyncIterator[CopyResponse]:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""
        first = await first_message("a copy", requests)
        task = self.named(first.start.task)
        root = self._runtime.roots.of_running(task.id)
        if root is None:
            raise FailedPrecondition(f"the program of task {task_name(task)} is not running")
        async with aclosing(copy(root, task.id, first.start, requests)) as answers:
            async for answer in answers:
                yield answer

    async def SignalTask(self, request: SignalTaskRequest, context: Any) -> SignalTaskResponse:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""
        number = _signal(request.signal or "KILL")
        await self._runtime.signal(self.named(request.task).id, number)
        return SignalTaskResponse()

    # Inspection.

    async def Top(self, request: TopRequest, context: Any) -> TopResponse:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""
        task = self.named(request.task)
        return await _top(await self._runtime.members(task.id), list(request.ps_arguments))

    async def Stats(self, request: StatsRequest, context: Any) -> AsyncIterator[StatsResponse]:
        """Raises NotFound, FailedPrecondition (a requested task is not running)."""
        wanted = {self.named(one).id for one in request.tasks}
        interval = request.interval.ToNanoseconds() / 1e9 if request.HasField("interval") else _INTERVAL
        while True:
            known = (one for one in self._known() if not wanted or one[0].id in wanted)
            names = {task.id: task_name(task) for task, status in known if runs(status)}
            figures = await self._runtime.usage(list(names))
            for task_id, one in figures.items():
                one.node_id, one.name = self._node_id(), names[task_id]
            answer = StatsResponse(node_id=self._node_id(), tasks=figures.values())
            if request.routes and (traffic := self._traffic()) is not None:
                answer.MergeFrom(await traffic.of_routes())
            yield answer
            if not request.stream:
                return
            await asyncio.sleep(max(_LEAST_INTERVAL, interval))

    def named(self, wanted: str) -> Task:
        """Return the running task with this name or ID. Raises InvalidArgument, NotFound, FailedPrecondition."""
        return running_task(self._known(), wanted, self._hostname)

    def _known(self) -> Iterable[tuple[Task, TaskStatus]]:
        tasks = self._tasks()
        if tasks is None:
            return
        for task in tasks.all():
            status = tasks.status(task.id)
            if status is not None:
                yield task, status


class _ExecSession:
    """Forwards the caller's input to a command."""

    def __init__(self, command: Command) -> None:
        self._command = command
        self.detached = False

    async def listen(self, requests: AsyncIterator[ExecRequest]) -> None:
        """Handle the caller's requests until it closes the stream or detaches."""
        async for request in requests:
            match request.WhichOneof("part"):
                case "stdin":
                    await self._command.write(request.stdin)
                case "close_stdin":
                    await self._command.end_input()
                case "resize":
                    size = size_of(request.resize)
                    if size is not None:
                        self._command.resize(size)
                case "signal":
                    self._command.signal(_signal(request.signal))
                case "detach":
                    self.detached = True
                    self._command.hush()
                    return
                case _:
                    pass


def size_of(size: TerminalSize) -> Size | None:
    """Convert a terminal size; None if either dimension is 0."""
    rows, columns = min(size.rows, 0xFFFF), min(size.columns, 0xFFFF)
    return Size(rows, columns) if rows and columns else None


def _execution(start: ExecStart) -> Execution:
    return Execution(
        command=tuple(start.command),
        env=tuple(start.env),
        user=start.user,
        directory=start.dir,
        terminal=start.tty,
        stdin=start.stdin,
        quiet=start.detach,
        privileged=start.privileged,
        size=size_of(start.size),
    )


def _signal(name: str) -> int:
    try:
        return signal_number(name)
    except ValueError as error:
        raise InvalidArgument(f"{error}: a name such as TERM or SIGINT, or a number, is needed") from None


def running_task(known: Iterable[tuple[Task, TaskStatus]], wanted: str, hostname: str = "") -> Task:
    """The task of this node named `wanted`. Raises InvalidArgument, NotFound, FailedPrecondition."""
    known = list(known)
    # Fast path: managers pass a task ID, so the other tasks need not be copied.
    tasks = [_observed(*one) for one in [one for one in known if one[0].id == wanted] or known]
    try:
        candidates = TaskResolver.of_node(tasks, hostname).resolve(wanted).tasks
    except BadTaskName as error:
        raise InvalidArgument(str(error)) from None
    if not candidates:
        raise NotFound(f"no task {wanted} on this node: commands for tasks of other nodes are a manager's")
    if task := next(filter(is_running, candidates), None):
        return task
    raise FailedPrecondition(f"task {wanted} is not running: it is {short_name(candidates[0].status.state).lower()}")


def _observed(task: Task, status: TaskStatus) -> Task:
    observed = deepcopy(task)
    observed.status.CopyFrom(status)
    return observed


def runs(status: TaskStatus) -> bool:
    """Whether the task's process is running, even if it is not healthy yet."""
    return status.state >= TaskState.TASK_STATE_STARTING and not is_over(status.state)


async def _top(pids: set[int], arguments: Sequence[str]) -> TopResponse:
    """Run `ps arguments` and return the rows for `pids`. Raises InvalidArgument, FailedPrecondition."""
    # Unless the arguments select processes, ps lists only those of its own user.
    selection = ["--pid", ",".join(map(str, pids))] if pids else []
    command = [*_UNPRIVILEGED, "ps", *arguments, *selection] if arguments else ["ps", *_PS_ARGUMENTS]
    try:
        done = await processes.run(command, env={"PATH": "/usr/bin:/bin", "LC_ALL": "C"}, limit=_PS_LIMIT, most=4 << 20)
    except (OSError, TimeoutError) as error:
        raise FailedPrecondition(f"ps does not work on the task's node: {error}") from None
    lines = done.output.splitlines()
    if done.code != 0 or not lines:
        raise InvalidArgument(f"ps {' '.join(arguments)} fails: {lines[-1] if lines else f'exit code {done.code}'}")
    return _selected(lines, pids, arguments)


def _selected(lines: Sequence[str], pids: set[int], arguments: Sequence[str]) -> TopResponse:
    titles = lines[0].split()
    if "PID" not in titles:
        raise InvalidArgument(f"ps {' '.join(arguments)} shows no PID: leave that column in")
    place = titles.index("PID")
    answer = TopResponse(titles=titles)
    for line in lines[1:]:
        values = line.split(None, len(titles) - 1)
        if len(values) > place and values[place].isdigit() and int(values[place]) in pids:
            answer.processes.add(values=values)
    return answer
