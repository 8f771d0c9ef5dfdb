"""Runs the commands of one build in a separate control group, through which everything they started is killed.

Each command also has its own mount and PID namespaces, so the machine never sees a build's mounts, and the kernel kills
all its processes when this worker dies.
"""

import os
import subprocess
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Protocol

from flota.base.background import to_the_end
from flota.rpc.errors import FailedPrecondition
from flota.worker.runtime.processes import ended, readable

_CHUNK = 32 << 10
# Bytes of output kept for the error message.
_MAX_ERROR = 4096
# Waits for a line on its input before it starts the command: by then it is in its control group.
_WAIT = ("setpriv", "--pdeathsig", "KILL", "sh", "-c", 'read -r _ && exec "$@" </dev/null', "sh")
_ISOLATED = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")


class Groups(Protocol):
    """The machine's control groups."""

    async def add_to_group(self, group: str, pid: int) -> None:
        """Move a process into the group."""

    async def kill_group(self, group: str) -> None:
        """Kill all processes in the group, and remove it."""


class Commands:
    """Runs the commands of one build, one at a time."""

    def __init__(self, groups: Groups, group: str, directory: Path, environment: Mapping[str, str]) -> None:
        self._groups = groups
        self._group = group
        self._directory = directory
        self._environment = {"PATH": os.environ.get("PATH", os.defpath), "LANG": "C.UTF-8", **environment}

    async def output(self, *command: str) -> AsyncGenerator[bytes, None]:
        """Run a command; yields its output. Closing the generator ends the command. Raises FailedPrecondition."""
        process = subprocess.Popen(  # noqa: ASYNC220 - a vfork; what takes time is waited for below
            [*_WAIT, *_ISOLATED, *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=0,
            cwd=self._directory,
            env=self._environment,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        end = b""
        try:
            await self._groups.add_to_group(self._group, process.pid)
            with process.stdin as told:
                told.write(b"\n")
            while True:
                await readable(process.stdout.fileno())
                chunk = process.stdout.read(_CHUNK)
                if not chunk:
                    break
                end = (end + chunk)[-_MAX_ERROR:]
                yield chunk
            await ended(process)
        finally:
            await to_the_end(self._end(process))
            process.stdin.close()
            process.stdout.close()
        if process.returncode:
            raise FailedPrecondition(f"the build failed: {reason(end.decode(errors='replace'), process.returncode)}")

    async def run(self, *command: str) -> None:
        """Run a command to its end and discard its output. Raises FailedPrecondition."""
        async with aclosing(self.output(*command)) as output:
            async for _ in output:
                pass

    async def _end(self, process: subprocess.Popen[bytes]) -> None:
        process.kill()
        await ended(process)
        await self._groups.kill_group(self._group)


def reason(output: str, code: int) -> str:
    """Why a command failed, from the end of what it wrote."""
    lines: Sequence[str] = [line.strip() for line in output.splitlines() if line.strip()]
    said = [line.removeprefix("Error: ") for line in lines if line.startswith("Error: ")]
    return said[-1] if said else lines[-1] if lines else f"exit code {code}"
