"""Runs a task's lifecycle hooks, as the Compose Specification defines them.

Each `pre_start` step runs in a separate container. It shares the network namespace and volumes of the task's container,
which exists but has not started. `post_start` and `pre_stop` are commands in the task's container.
"""

import asyncio
import copy
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any

import structlog

from flota.base.background import cancel, to_the_end
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.services.hooks import runs_hooks
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import Hook
from flota.worker.runtime.configuration.exec_spec import Execution
from flota.worker.runtime.container import Container, ContainerError, ContainerState
from flota.worker.tasks.dependencies import Containers

_log = structlog.get_logger("tasks")

STEP_SUFFIX = "-pre-start"
# Bytes of a step's output that are kept.
STEP_LOG_SIZE = 1 << 20
POST_START_TIMEOUT = 600.0
_MAX_OUTPUT = 200


class HookFailed(ContainerError):
    """A hook did not succeed. It may have had effects, so it is not retried within its task."""


def step_task(task: Task, step: Hook) -> Task:
    """Return a copy of `task` with the container spec for this `pre_start` step. Templates are not expanded."""
    result = copy.deepcopy(task)
    container = result.spec.container
    if step.image:
        container.image, container.user = step.image, ""
    container.args[:] = step.command
    del container.command[:]
    container.no_entrypoint = False
    container.user, container.dir = step.user or container.user, step.dir or container.dir
    container.env.extend(step.env)
    container.privileged |= step.privileged
    container.tty = container.open_stdin = False
    return result


async def run_steps(task_id: str, steps: Sequence[Container], containers: Containers) -> None:
    """Run the steps in turn, and append their output to the task's log. Raises HookFailed."""
    for number, step in enumerate(steps, 1):
        try:
            failure = await _run_step(task_id, step, containers)
        except ContainerError as error:
            failure = str(error)
        if failure:
            raise HookFailed(f"step {number} of pre_start failed: {failure}")


async def _run_step(task_id: str, step: Container, containers: Containers) -> str:
    try:
        await containers.create(step)
        # The step writes to the task's volumes, so it must be killed when the lease expires, even if the worker is
        # dead.
        await containers.share_lease(task_id, step.id)
        await containers.launch(step.id)
        exit = await _while_it_lives(task_id, containers, containers.wait(step.id))
    except BaseException:
        # An error must not replace a cancellation. The task's teardown removes a leftover step.
        with suppress(ContainerError):
            await to_the_end(_remove_step(task_id, step.id, containers))
        raise
    await to_the_end(_remove_step(task_id, step.id, containers))
    return exit.describe().removeprefix("task: ")


async def _remove_step(task_id: str, step_id: str, containers: Containers) -> None:
    await containers.remove(step_id, keep_log=True)
    with suppress(OSError):
        await containers.append_log(step_id, task_id)
    await containers.remove(step_id)


async def remove_steps(found: Mapping[str, ContainerState], containers: Containers) -> dict[str, ContainerState]:
    """Remove the steps that an earlier worker has left, and return the other containers."""
    others = dict(found)

    async def remove(id: str) -> None:
        try:
            await _remove_step(id.removesuffix(STEP_SUFFIX), id, containers)
            del others[id]
        except ContainerError as error:
            _log.warning("cannot remove the container of a step", container=id, reason=str(error))

    # Remove them concurrently, because each stuck step takes a full timeout.
    await asyncio.gather(*(remove(id) for id in found if id.endswith(STEP_SUFFIX)))
    return others


async def run_commands(kind: str, task: Task, containers: Containers, limit: float) -> None:
    """Run the hooks of `kind`, post_start or pre_stop, in turn and within `limit` seconds in all. Raises HookFailed."""
    hooks: Sequence[Hook] = getattr(task.spec.container, kind) if runs_hooks(task) else ()
    now = asyncio.get_running_loop().time
    deadline = now() + limit
    for number, hook in enumerate(hooks, 1):
        wanted = Execution(hook.command, hook.env, hook.user, hook.dir, privileged=hook.privileged)
        try:
            async with asyncio.timeout_at(deadline):
                command = containers.run_hook(task.id, wanted, limit=deadline - now())
                done = await _while_it_lives(task.id, containers, command)
        except TimeoutError:
            raise HookFailed(f"hook {number} of {kind} did not end within {limit:g} s") from None
        except (ContainerError, OSError) as error:
            raise HookFailed(f"hook {number} of {kind} failed: {error}") from None
        if done.code:
            last = "".join(done.output.splitlines()[-1:])[:_MAX_OUTPUT]
            raise HookFailed(Diagnostic(f"hook {number} of {kind} failed: exit code {done.code}", output=last))


async def _while_it_lives[T](task_id: str, containers: Containers, work: Coroutine[Any, Any, T]) -> T:
    """Await `work` until the task's container exits, as it does when a lease expires. Raises ContainerError."""
    working, end = asyncio.create_task(work), asyncio.create_task(containers.wait(task_id))
    try:
        await asyncio.wait([working, end], return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            return working.result()
        raise ContainerError(f"the task's container has ended ({end.result().describe() or 'exit code 0'})")
    finally:
        await cancel(working, end)
