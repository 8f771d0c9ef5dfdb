"""Runs a backup's `before` and `after` commands in the task that mounts the volume.

The commands get the task's user and environment.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from flota.base.background import in_thread, to_the_end
from flota.base.files.durable_files import write_durably
from flota.specs.messages.diagnostics import Diagnostic
from flota.v1.backups_pb2 import BackUpResponse
from flota.v1.specs_pb2 import BackupPlan
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.runtime import Runtime

# Timeouts in seconds. A dump of a large database takes hours.
_BEFORE_TIMEOUT, _AFTER_TIMEOUT = 6 * 3600.0, 600.0
_MAX_OUTPUT = 300
# A file in the job's directory until `after` has run. It contains the task's ID, a newline, and the command.
_OWED = "after"


@asynccontextmanager
async def commands_around(
    runtime: Runtime, task_id: str, plan: BackupPlan, made: BackUpResponse, work: Path
) -> AsyncIterator[None]:
    """Run the plan's `before` command, and always run `after` when the block exits.

    Raises ContainerError if `before` fails. A failure of `after` is recorded in `made`. If this process is killed,
    `run_owed_command` finds `after` in the job's directory `work`.
    """
    if not task_id:
        yield
        if plan.before or plan.after:
            made.warning = "no task ran, so the commands before and after were left out"
        return
    if plan.after:
        await asyncio.to_thread(write_durably, work / _OWED, f"{task_id}\n{plan.after}".encode())
    try:
        if failure := await _run(runtime, task_id, plan.before, _BEFORE_TIMEOUT):
            raise ContainerError(f"the command before the backup {failure}")
        yield
    finally:
        if failure := await to_the_end(_run(runtime, task_id, plan.after, _AFTER_TIMEOUT)):
            made.error = f"the backup is complete, but the command after it {failure}"
        await in_thread((work / _OWED).unlink, missing_ok=True)


async def run_owed_command(runtime: Runtime, work: Path) -> str:
    """Run the pending `after` command of a killed job, if any. Returns a failure text, or "" on success."""
    try:
        owed = await in_thread((work / _OWED).read_bytes)
    except OSError:
        return ""
    task_id, _, command = owed.decode(errors="replace").partition("\n")
    return await _run(runtime, task_id, command, _AFTER_TIMEOUT)


async def _run(runtime: Runtime, task_id: str, command: str, limit: float) -> str:
    return await failure_of(runtime, task_id, ["/bin/sh", "-c", command], limit) if command else ""


async def failure_of(runtime: Runtime, container_id: str, argv: Sequence[str], limit: float) -> str:
    """Run a command for at most `limit` seconds. Returns a failure text, or "" on success."""
    try:
        done = await runtime.execute(container_id, argv, limit=limit)
    except TimeoutError:
        return f"did not end within {limit:g} s"
    except (ContainerError, OSError) as error:
        return f"could not run: {error}"
    last = "".join(done.output.splitlines()[-1:])[:_MAX_OUTPUT]
    return str(Diagnostic(f"ended with status {done.code}", output=last)) if done.code else ""
