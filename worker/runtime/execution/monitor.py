"""conmon, the monitor of one container. It logs the container's output and exit code, and outlives the worker.

`launch` starts a conmon that creates a container. `Monitored` watches a container and its monitor through pidfds, even
if an earlier worker started them. conmon writes the exit code to the file `exit` in the container's bundle.
"""

import asyncio
import json
import os
import select
import signal
import subprocess
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from flota.base import linux_calls
from flota.base.background import to_the_end
from flota.base.files import small_files
from flota.base.files.format_versions import json_text, read_json, to_dataclass
from flota.base.processes import programs
from flota.worker.runtime.container import ContainerError, Exit, Log
from flota.worker.runtime.execution import processes
from flota.worker.runtime.execution.oci import Program, error_from

_EXIT = "exit"
_RECORD = "record.json"
# Gives a monitor about a third of other processes' CPU time on a busy machine.
_NICENESS = 5
_DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

type Place = Callable[[int], Coroutine[Any, Any, None]]


@dataclass(frozen=True)
class Record:
    """The processes of a created container, identified by pid and start time, so that a reused pid is detected."""

    boot: str
    pid: int
    pid_started: int
    monitor: int
    monitor_started: int

    def write(self, bundle: Path) -> None:
        """Write the record, which marks the container as completely created."""
        small_files.replace(f"{bundle}/{_RECORD}", json_text(vars(self), indent=None))

    @staticmethod
    def written_at(bundle: Path) -> int:
        """When the container's creation ended, in nanoseconds. Raises OSError."""
        return (bundle / _RECORD).stat().st_mtime_ns

    @classmethod
    def read(cls, bundle: Path) -> Record | None:
        """Read the record; None if the container was not completely created. Raises Unreadable."""
        found = read_json(bundle / _RECORD)
        return to_dataclass(cls, found, bundle / _RECORD) if found is not None else None

    @classmethod
    def lost(cls) -> Record:
        """Return the record for a container of which only the log survived a reboot."""
        return cls("", 0, 0, 0, 0)


@dataclass(frozen=True)
class Order:
    """The settings for a monitor."""

    container_id: str
    # The container's name in the journal.
    name: str
    bundle: Path
    log_file: Path
    terminal: bool
    stdin: bool
    log: Log
    # Whether stdin stays open when an attached client disconnects.
    keeps_input: bool = False


async def launch(order: Order, conmon: str, program: Program, place: Place, limit: float) -> Record:
    """Start conmon and let it create the container. Raises ContainerError, but only after conmon has exited.

    `place` moves conmon into its cgroup before conmon starts anything. It must finish the move even if cancelled.
    """
    with Pipe() as reports, Pipe() as start:
        try:
            process = programs.start(
                _command(order, conmon, program),
                cwd=order.bundle,  # where conmon leaves files
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=reports.writer,
                pass_fds=(reports.writer, start.reader),
                start_new_session=True,
                umask=0o022,  # for files that the runtime creates in the container
                # The terminal's socket is created in TMPDIR, and a socket path is limited to 107 bytes.
                env={
                    "PATH": os.environ.get("PATH") or _DEFAULT_PATH,
                    "TMPDIR": ".",
                    "_OCI_SYNCPIPE": str(reports.writer),
                    "_OCI_STARTPIPE": str(start.reader),
                },
            )
        except OSError as error:
            raise ContainerError(f"{conmon} could not be started: {error}") from None
        try:
            reports.close_writer()
            await place(process.pid)
            os.write(start.writer, b"\n")
            async with asyncio.timeout(limit):
                pid = await _answer(reports.reader)
        except BaseException as error:
            process.kill()
            await to_the_end(processes.finished(process, limit))
            if isinstance(error, TimeoutError):
                raise ContainerError(f"the container could not be created within {limit:g} s") from None
            raise
    # `Monitored` waits for conmon through a pidfd, perhaps in a later worker, so Popen must not wait for it.
    process.returncode = 0
    # From now on conmon only copies output: lower its priority, so that a container that floods its log does not slow
    # down the daemon. The container's process exists already and does not inherit this.
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, process.pid, os.getpriority(os.PRIO_PROCESS, 0) + _NICENESS)
    for stream in range(3):
        # The container's process may have exited already.
        with suppress(OSError):
            processes.open_to_all(f"/proc/{pid}/fd/{stream}")
    return Record(boot_id(), pid, started(pid), process.pid, started(process.pid))


def _command(order: Order, conmon: str, program: Program) -> list[str]:
    command = [
        *(conmon, "--api-version", "--sync", "--cid", order.container_id, "--cuuid", order.container_id),
        *("--bundle", str(order.bundle), "--full-attach", "--container-pidfile", f"{order.bundle}/pid"),
        *("--persist-dir", str(order.bundle), "--no-sync-log", *_log(order)),
        *("--runtime", program.path, *(f"--runtime-arg={option}" for option in program.options)),
    ]
    if order.terminal:
        command.append("--terminal")
    if order.stdin:
        command.append("--stdin")
    if order.stdin and order.keeps_input:
        command.append("--leave-stdin-open")
    return command


def _log(order: Order) -> list[str]:
    if not order.log.kept:
        return ["--log-path", "none:"]
    options = ["--log-path", f"k8s-file:{order.log_file}"]
    if order.log.journal:
        options += ["--log-path", "journald:", "--log-tag", order.container_id, "--name", order.name]
    if order.log.size:
        options += ["--log-size-max", str(order.log.size)]
    return options


async def _answer(reports: int) -> int:
    """The pid of the container's first process, as reported by conmon. Raises ContainerError with conmon's message."""
    text = b""
    while True:
        await programs.readable(reports)
        chunk = os.read(reports, 1 << 16)
        text += chunk
        for line in text.splitlines(keepends=True):
            if line.startswith(b'{"data"') and line.endswith(b"\n"):
                answer = json.loads(line)
                if answer["data"] > 0:
                    return int(answer["data"])
                raise error_from(answer.get("message", ""))
        if not chunk:
            raise error_from(text.decode(errors="replace"))


class Pipe:
    """A pipe whose descriptors are closed at the end of the block, if not before."""

    def __enter__(self) -> Pipe:
        self.reader, self.writer = os.pipe()
        return self

    def close_writer(self) -> None:
        """Close this process's write end. Child processes keep their inherited copies."""
        os.close(self.writer)
        self.writer = -1

    def __exit__(self, *error: object) -> None:
        os.close(self.reader)
        if self.writer >= 0:
            os.close(self.writer)


class Monitored:
    """Watches a created container and its monitor. `exit` is set when the container has ended."""

    def __init__(self, record: Record, bundle: Path, with_cause: Callable[[Exit], Exit]) -> None:
        """`with_cause` is called if the container fails, and adds the cause to its exit."""
        self.record = record
        self.exit: asyncio.Future[Exit] = asyncio.get_running_loop().create_future()
        self._bundle = bundle
        self._with_cause = with_cause
        alive = record.boot == boot_id()
        self._by_reboot = not alive
        self._init = _open(record.pid, record.pid_started) if alive else -1
        self._monitor = _open(record.monitor, record.monitor_started) if alive else -1
        if self._monitor >= 0:
            asyncio.get_running_loop().add_reader(self._monitor, self._on_end)
        else:
            self._set_exit()

    @property
    def has_ended(self) -> bool:
        """Whether the monitor has ended, and with it the container."""
        return self.exit.done()

    @property
    def is_alive(self) -> bool:
        """Whether the container's main process exists right now. On a busy machine `exit` is set much later."""
        if self._init < 0:
            return False
        ended = select.poll()
        ended.register(self._init, select.POLLIN)
        return not ended.poll(0)

    async def until_dead(self) -> None:
        """Wait until `is_alive` is false. This works even if the monitor is blocked."""
        if (pidfd := self.pidfd()) >= 0:
            try:
                await programs.readable(pidfd)
            finally:
                os.close(pidfd)

    def signal(self, number: int) -> None:
        """Send a signal to the container's first process; nothing happens if it has ended."""
        if self._init >= 0:
            with suppress(ProcessLookupError):
                linux_calls.pidfd_send_signal(self._init, number)

    def pidfd(self) -> int:
        """A pidfd of the container's first process for the caller to close; -1 if it has ended."""
        return os.dup(self._init) if self._init >= 0 else -1

    def close(self) -> None:
        """Stop watching."""
        self._close_descriptors()
        self.exit.cancel()

    def _on_end(self) -> None:
        with suppress(ChildProcessError):
            # The monitor is a child of this process only if this worker started it.
            os.waitpid(self.record.monitor, os.WNOHANG)
        self._set_exit()

    def _set_exit(self) -> None:
        code = self._code()
        if code is None:
            # The monitor died first: nothing reads the container's output or exit code any longer, so kill it.
            self.signal(signal.SIGKILL)
        self._close_descriptors()
        by_reboot = code is None and self._by_reboot
        ended = Exit(code, by_reboot=by_reboot, at=self._ended_at())
        self.exit.set_result(ended if code == 0 else self._with_cause(ended))

    def _ended_at(self) -> float:
        try:
            return (self._bundle / _EXIT).stat().st_mtime
        except OSError:
            return 0.0

    def _code(self) -> int | None:
        try:
            return int(small_files.read(f"{self._bundle}/{_EXIT}"))
        except FileNotFoundError, ValueError:
            return None

    def _close_descriptors(self) -> None:
        if self._monitor >= 0:
            asyncio.get_running_loop().remove_reader(self._monitor)
            os.close(self._monitor)
        if self._init >= 0:
            os.close(self._init)
        self._init = self._monitor = -1


def _open(pid: int, since: int) -> int:
    """A pidfd of the process with that pid and start time; -1 if it has ended."""
    if not since:
        return -1
    try:
        descriptor = linux_calls.pidfd_open(pid)
    except ProcessLookupError:
        return -1
    if started(pid) != since:
        os.close(descriptor)
        return -1
    return descriptor


def started(pid: int) -> int:
    """Start time of a process, in clock ticks since boot; 0 if it has ended."""
    try:
        return int(small_files.read(f"/proc/{pid}/stat").rpartition(b")")[2].split()[19])
    except FileNotFoundError, ProcessLookupError:
        return 0


@cache
def boot_id() -> str:
    """Return the kernel's boot ID, which changes at every boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
