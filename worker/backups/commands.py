"""Runs a backup's commands in the task that has the volume, with its user and environment."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from flota.base.background import to_the_end
from flota.v1.backups_pb2 import BackUpResponse
from flota.v1.specs_pb2 import BackupPlan
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.runtime import Runtime

# Seconds: a dump of a large database takes hours.
_BEFORE_TIMEOUT, _AFTER_TIMEOUT = 6 * 3600.0, 600.0
_MAX_OUTPUT = 300


@asynccontextmanager
async def commands_around(
    runtime: Runtime, task_id: str, plan: BackupPlan, made: BackUpResponse
) -> AsyncIterator[None]:
    """Raises ContainerError if `before` fails. `after` runs however the block ends; its failure is noted in `made`."""
    if not task_id:
        yield
        if plan.before or plan.after:
            made.warning = "no task ran, so the commands before and after were left out"
        return
    try:
        if failure := await _run(runtime, task_id, plan.before, _BEFORE_TIMEOUT):
            raise ContainerError(f"the command before the backup {failure}")
        yield
    finally:
        if failure := await to_the_end(_run(runtime, task_id, plan.after, _AFTER_TIMEOUT)):
            made.error = f"the backup is complete, but the command after it {failure}"


async def _run(runtime: Runtime, task_id: str, command: str, limit: float) -> str:
    """How the command failed; empty if it did not."""
    if not command:
        return ""
    try:
        done = await runtime.execute(task_id, ["/bin/sh", "-c", command], limit=limit)
    except TimeoutError:
        return f"did not end within {limit:g} s"
    except (ContainerError, OSError) as error:
        return f"could not run: {error}"
    last = "".join(done.output.splitlines()[-1:])[:_MAX_OUTPUT]
    return f"ended with status {done.code}{f': {last}' if last else ''}" if done.code else ""
