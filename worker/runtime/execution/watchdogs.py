"""Starts the watchdogs of containers (watchdog_program.py), and sets their deadlines."""

import asyncio
import fcntl
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from flota.base.background import to_the_end
from flota.base.files import path_checks
from flota.base.processes import programs
from flota.base.threads import Threads
from flota.worker.runtime.cgroups.cgroups import Cgroups
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes, watchdog_program
from flota.worker.runtime.execution.watchdog_program import LEASE_FILE, THAW_FILE

_START_LIMIT = 30.0
_END_LIMIT, _END_PAUSE = 5.0, 0.01


@dataclass(frozen=True)
class Freezable:
    """The cgroup and deadline file that a helper process needs to freeze a container."""

    group: str
    deadline_file: str


class Watchdogs:
    """Manages watchdogs, on the event loop. `pidfd_of` returns a new pidfd of a container's main process, or -1."""

    def __init__(self, bundles: Path, cgroups: Cgroups, thread: Threads, pidfd_of: Callable[[str], int]) -> None:
        self._bundles = bundles
        self._cgroups = cgroups
        self._thread = thread
        self._pidfd_of = pidfd_of

    now = staticmethod(watchdog_program.now)

    async def lease(self, container_id: str, until: float) -> None:
        """Have the watchdog kill the container at `until`, on the clock of `now`. Raises ContainerError."""
        try:
            watchdog_program.write_deadline(f"{self._bundles}/{container_id}/{LEASE_FILE}", until)
        except OSError as error:
            raise ContainerError(f"the lease could not be recorded: {error}") from None
        await self._ensure(container_id)

    async def share_lease(self, holder_id: str, container_id: str) -> None:
        """If container `holder_id` has a lease, apply that lease to `container_id` too. Raises ContainerError."""
        lease = self._bundles / holder_id / LEASE_FILE
        if path_checks.exists(lease):
            try:
                (self._bundles / container_id / LEASE_FILE).symlink_to(lease)
            except OSError as error:
                raise ContainerError(f"the lease could not be recorded: {error}") from None
            await self._ensure(container_id)

    def leased_until(self, container_id: str) -> float:
        """Return the expiry of the container's lease; infinity if it has none."""
        return watchdog_program.read_deadline(f"{self._bundles}/{container_id}/{LEASE_FILE}")

    async def freezable(self, container_id: str) -> Freezable:
        """Ensure a watchdog thaws the container at its deadline, even if the worker dies. Raises ContainerError."""
        await self._ensure(container_id)
        return Freezable(self._cgroups.freezer_group(container_id), f"{self._bundles}/{container_id}/{THAW_FILE}")

    def end_freeze(self, container_id: str) -> None:
        """Thaw a container that a helper process has left frozen."""
        file = self._bundles / container_id / THAW_FILE
        if path_checks.exists(file):
            with suppress(FileNotFoundError):
                watchdog_program.set_frozen(self._cgroups.freezer_group(container_id), False)
            file.unlink(missing_ok=True)

    async def until_gone(self, container_id: str) -> None:
        """Wait briefly for the watchdog of an exited container to exit, if it had one."""
        with suppress(OSError), ExitStack() as stack:
            lock = os.open(f"{self._bundles}/{container_id}/keeper", os.O_RDWR | os.O_CLOEXEC)
            stack.callback(os.close, lock)
            for _ in range(int(_END_LIMIT / _END_PAUSE)):
                with suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    return
                await asyncio.sleep(_END_PAUSE)

    async def _ensure(self, container_id: str) -> None:
        """Start the container's watchdog unless one is running. A running watchdog holds a lock file."""
        bundle = self._bundles / container_id
        try:
            with ExitStack() as stack:
                lock = os.open(bundle / "keeper", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                stack.callback(os.close, lock)
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    return
                if (pidfd := self._pidfd_of(container_id)) >= 0:
                    stack.callback(os.close, pidfd)
                    await to_the_end(self._start(bundle, self._cgroups.freezer_group(container_id), pidfd, lock))
        except OSError as error:
            raise ContainerError(f"the container's watchdog could not be started: {error}") from None

    async def _start(self, bundle: Path, group: str, pidfd: int, lock: int) -> None:
        process = programs.start(
            [sys.executable, "-I", "-S", watchdog_program.__file__, str(bundle), group, str(pidfd)],
            cwd="/",
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=(pidfd, lock),
            start_new_session=True,
        )
        assert process.stdin is not None
        try:
            await self._thread.call(lambda: self._cgroups.place_watchdog(process.pid))
        except BaseException:
            process.kill()
            raise
        finally:
            process.stdin.close()
            await processes.finished(process, _START_LIMIT)
        if process.returncode != 0:
            raise OSError(f"it ended with code {process.returncode}")
