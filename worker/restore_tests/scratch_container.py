"""The container of one restore test: starts it, waits until it is healthy, runs the commands and removes it."""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from flota.base.background import cancel, to_the_end
from flota.rpc.errors import FailedPrecondition
from flota.specs.messages.diagnostics import Diagnostic
from flota.v1.backups_pb2 import RunTestRequest
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import RestoreTest, Task
from flota.worker.logs.entries import Parser
from flota.worker.restore_tests import data_use
from flota.worker.restore_tests.isolation import isolate
from flota.worker.runtime.container import ContainerError, NotStarted
from flota.worker.runtime.runtime import Runtime
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.preparing import decide, prepare
from flota.worker.tasks.readiness.health import Check, seconds
from flota.worker.tasks.readiness.network_checks import check_over_network
from flota.worker.tasks.secret_files import SecretFiles
from flota.worker.tasks.template import expanded
from flota.worker.volumes.backups.commands import failure_of

# Seconds. A command such as pg_amcheck reads the whole database.
_COMMAND_TIMEOUT = 6 * 3600.0
# Seconds for which the first command is retried if the service has no health check.
_STARTUP_TIMEOUT = 60.0
_POLL_INTERVAL = 1.0
_MAX_LOG_LINE, _LOG_TAIL = 300, 8192


class Trial:
    """One restore test. Call `provide_image`, then `run`, and always `remove`."""

    def __init__(self, id: str, request: RunTestRequest, runtime: Runtime, parts: TaskDependencies) -> None:
        self._id, self._request, self._runtime = id, request, runtime
        # Use separate secret files: the node has the service's secrets only if it runs one of its tasks.
        payloads = SecretFiles()
        changes = [AssignmentChange(secret=secret) for secret in request.secrets]
        payloads.apply([*changes, *(AssignmentChange(config=config) for config in request.configs)], complete=True)
        self._parts = replace(parts, payloads=payloads)
        self._task = Task()
        self._task.CopyFrom(request.task)
        self._task.id = id
        self._time = asyncio.get_running_loop().time
        self._began = self._time()

    async def provide_image(self) -> None:
        """Raises FlotaError if the image is unavailable, and ContainerError if the test would check nothing."""
        container = self._task.spec.container

        async def credentials() -> str:
            return container.registry_auth

        image = await self._parts.images.provide(container.image, credentials, self._task.service_id)
        self._parts.images.hold(self._id, image.id)
        if not self._request.commands and Check.of(decide(self._task, image.id, image.config).healthcheck) is None:
            raise ContainerError(
                f"service {self._task.service_annotations.name} has no health check, so starting it would prove "
                "nothing: add one, or a verify-command to its backup plan"
            )

    async def run(self, restored: Mapping[str, Path]) -> RestoreTest:
        """Test the service on `restored`, which maps volume names to directories.

        Raises ContainerError if the test fails, and FlotaError.
        """
        if not await asyncio.to_thread(lambda: any(map(data_use.has_content, restored.values()))):
            raise ContainerError("the restored data is empty")
        isolated = await asyncio.to_thread(isolate, expanded(self._task, self._parts.node), restored)
        try:
            prepared = await prepare(isolated.task, self._parts, isolated.volume_data)
            return await self._observe(restored, Check.of(prepared.healthcheck))
        except ContainerError as error:
            emptied = f" (empty in the test: {', '.join(isolated.emptied)})" if isolated.emptied else ""
            raise ContainerError(f"{error}{emptied}") from None

    async def remove(self) -> None:
        """Remove the container and its namespace. Raises ContainerError, OverlayError."""
        try:
            await self._runtime.remove(self._id)
        finally:
            self._parts.images.release(self._id)
            await self._parts.networks.detach(self._id)

    async def _observe(self, restored: Mapping[str, Path], check: Check | None) -> RestoreTest:
        before = await asyncio.to_thread(self._count_files, restored)
        with ExitStack() as stack:

            def watch() -> dict[str, data_use.Observer]:
                return {name: stack.enter_context(closing(data_use.Observer(path))) for name, path in restored.items()}

            observers = await to_the_end(asyncio.to_thread(watch))
            await self._runtime.launch(self._id)
            ready_after = await self._while_it_runs(check)
            await self._runtime.signal(self._id, signal.SIGKILL)
            activities = {name: await to_the_end(asyncio.to_thread(one.activity)) for name, one in observers.items()}
        after = await asyncio.to_thread(self._count_files, restored)
        test = RestoreTest(warning=data_use.judge(before, after, activities))
        test.duration.FromNanoseconds(int(ready_after * 1e9))
        return test

    def _count_files(self, restored: Mapping[str, Path]) -> data_use.FileCounts:
        return data_use.FileCounts(
            {name: data_use.count_files(path) for name, path in restored.items()},
            data_use.count_files(self._runtime.anonymous_volumes(self._id)),
            data_use.count_files(self._runtime.upper_directory(self._id)),
        )

    async def _while_it_runs(self, check: Check | None) -> float:
        """Run the checks, and abort them if the service exits."""
        checks = asyncio.create_task(self._check(check), name=f"checks of {self._id}")
        exit = asyncio.create_task(self._runtime.wait(self._id), name=f"exit of {self._id}")
        try:
            await asyncio.wait([checks, exit], return_when=asyncio.FIRST_COMPLETED)
            if checks.done() and checks.exception() is not None:
                # A check also fails when the service exits. Wait briefly, so that the exit is reported as the cause.
                await asyncio.wait([exit], timeout=_POLL_INTERVAL)
            if exit.done():
                how = exit.result().describe().removeprefix("task: ") or "exit code 0"
                output = await asyncio.to_thread(self._last_log_line)
                raise ContainerError(Diagnostic(f"the service ended with {how}", output=output))
            return checks.result()
        finally:
            await cancel(checks, exit)

    async def _check(self, check: Check | None) -> float:
        """Return the seconds from the start of the test until the service was ready."""
        commands = [("/bin/sh", "-c", command) for command in self._request.commands]
        if check is not None:
            # The same time that a regular task gets before it counts as unhealthy.
            timeout = check.start_period + check.retries * check.interval
            await self._until_success("the health check", partial(self._health_failure, check), timeout)
        elif commands:
            await self._until_success("the command", partial(self._command_failure, commands.pop(0)), _STARTUP_TIMEOUT)
        else:
            raise FailedPrecondition("the image has lost its health check during the test")
        ready_after = self._time() - self._began
        await asyncio.sleep(seconds(self._request.monitor))
        for command in commands:
            await self._until_success("the command", partial(self._command_failure, command), 0.0)
        if check is not None:
            timeout = (check.retries - 1) * check.interval
            await self._until_success("the health check", partial(self._health_failure, check), timeout)
        return ready_after

    async def _command_failure(self, argv: Sequence[str]) -> str:
        return await failure_of(self._runtime, self._id, argv, _COMMAND_TIMEOUT)

    async def _health_failure(self, check: Check) -> str:
        if not check.port:
            return await failure_of(self._runtime, self._id, check.command, check.timeout)
        assert self._parts.dialer is not None
        # The test has no network but loopback.
        isolated = Task(id=self._id, health_host=self._task.health_host)
        try:
            done = await check_over_network(check, isolated, self._parts.dialer)
        except TimeoutError:
            return f"did not end within {check.timeout:g} s"
        except NotStarted as error:
            return f"could not run: {error}"
        return f"failed: {done.output}" if done.code else ""

    async def _until_success(self, what: str, attempt: Callable[[], Awaitable[str]], retry_for: float) -> None:
        """Retry `attempt` for up to `retry_for` seconds. It returns a failure text, or "" on success."""
        deadline = self._time() + retry_for
        while True:
            is_last = self._time() >= deadline
            if not (failure := await attempt()):
                return
            if is_last:
                raise ContainerError(f"{what} {failure}")
            await asyncio.sleep(_POLL_INTERVAL)

    def _last_log_line(self) -> str:
        with suppress(OSError), self._runtime.log_file(self._id).open("rb") as log:
            log.seek(max(0, log.seek(0, 2) - _LOG_TAIL))
            entries = filter(None, map(Parser().entry, log.read().splitlines()))
            if lines := [text for entry in entries if (text := entry.data.decode(errors="replace").strip())]:
                return " | ".join(lines[-3:])[-_MAX_LOG_LINE:]
        return ""
