"""Runs the OCI runtime program: crun, or runc if crun is not installed. It has two optimizations with fallbacks.

crun and runc copy themselves on every call, so that no container can overwrite them through /proc (CVE-2019-5736).
Running them from a sealed copy in memory avoids that cost.

`crun start` only writes one byte to a FIFO, so the worker writes that byte itself.
"""

import errno
import json
import os
import re
import shutil
import signal
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from flota.base import linux_calls
from flota.base.files import file_versions, path_checks
from flota.base.files.descriptors import Closing
from flota.base.processes import other_processes
from flota.specs.messages.command_lines import shell_words
from flota.worker.runtime.container import BadContainer, BadProgram, ContainerError, NotStarted
from flota.worker.runtime.execution import console_socket, exec, process_tree, processes
from flota.worker.runtime.execution.exec import Command, Files, Size
from flota.worker.runtime.execution.processes import Completed
from flota.worker.runtime.machine import RuntimeUnavailable, hybrid_cgroups

_SEALS = linux_calls.SEAL_SEAL | linux_calls.SEAL_SHRINK | linux_calls.SEAL_GROW | linux_calls.SEAL_WRITE
# The suffix of a start FIFO that has its byte, until the container's process has been continued.
_WRITTEN = ".written"
_HYBRID = (
    "crun refuses this machine's control groups: cgroup v1 with a cgroup2 mounted beside it (/sys/fs/cgroup/unified). "
    "Unmount it where the daemon is started (unshare -m, then umount /sys/fs/cgroup/unified), or boot with cgroup v2 "
    "alone"
)
# How crun and runc report a program that they cannot execute. The first line has the texts of Debian 13's crun.
_NOT_EXECUTABLE = re.compile(
    r"the path `.*` (exists but it is not executable|is not a regular file)|"
    r"(open executable|process: exec\b.*): (permission denied|operation not|is a dir)",
    re.IGNORECASE,
)
# Errors of crun and runc for an unusable program or working directory, or for a container at its resource limits.
_CONTAINERS_FAULT = re.compile(
    r'executable file|open executable|exec: \\?"|exec format|chdir|temporarily unavailable|oom-killed|'
    + _NOT_EXECUTABLE.pattern,
    re.IGNORECASE,
)
NO_REASON = "the runtime printed no reason"
# Texts of temporary errors. After any other runtime error, a retry does not help.
_TEMPORARY = (
    "resource temporarily unavailable",
    "cannot allocate memory",
    "no space left",
    "too many open files",
    "busy",
)


class Program:
    """The installed crun or runc. `path` is the file to execute."""

    def __init__(self, state_root: Path) -> None:
        """`state_root` is the runtime's state directory, with a subdirectory for each container."""
        self.state_root = state_root
        self.name = ""
        self.version = ""
        self.path = ""
        self._file_version = ""
        self._sealed = -1
        self._executed = 0

    async def find(self) -> None:
        """Choose the program and check that it runs. Raises RuntimeUnavailable."""
        installed = shutil.which("crun") or shutil.which("runc")
        if installed is None:
            raise RuntimeUnavailable("neither crun nor runc is installed: apt-get install crun")
        self.name = os.path.basename(installed)
        if self.name == "crun" and hybrid_cgroups():
            raise RuntimeUnavailable(_HYBRID)
        await self.refresh()

    async def refresh(self) -> None:
        """Reload the runtime binary if it has changed. On RuntimeUnavailable, the previous copy stays in use."""
        installed = shutil.which(self.name)
        if installed is None:
            raise RuntimeUnavailable(f"{self.name} is not installed: apt-get install {shell_words(self.name)}")
        if (found := file_versions.version(installed)) == self._file_version:
            return
        if not await self._use_copy(installed):
            # The kernel or a security policy may not allow executing files in memory.
            if not await self._works(installed):
                raise RuntimeUnavailable(f"{installed} --version fails")
            self.path = installed
        self._file_version = found

    async def _use_copy(self, installed: str) -> bool:
        descriptors = f"/proc/{os.getpid()}/fd"
        with suppress(OSError), os.fdopen(_sealed_copy(installed), "rb") as copy:
            if await self._works(f"{descriptors}/{copy.fileno()}"):
                if self._sealed < 0:
                    self._sealed = os.dup(copy.fileno())
                else:
                    # Reuse the descriptor number, so that `path` stays valid for commands that are about to start.
                    os.dup2(copy.fileno(), self._sealed, inheritable=False)
                self.path = f"{descriptors}/{self._sealed}"
                return True
        return False

    async def _works(self, path: str) -> bool:
        with suppress(OSError):
            done = await processes.run([path, "--version"])
            if done.code == 0:
                self.version = done.output.partition("\n")[0].rpartition(" ")[2]
                return True
        return False

    def arguments(self, *arguments: str) -> list[str]:
        """A command line for the program."""
        return [self.path, *self.options, *arguments]

    @property
    def options(self) -> list[str]:
        """The global options, which precede the subcommand."""
        return ["--root", str(self.state_root)]

    async def start(self, container_id: str, send_signal: Callable[[int], None]) -> None:
        """Start a created container's program. `send_signal` signals its first process. Raises ContainerError."""
        if self.name == "crun" and not self.started(container_id):
            self._start_by_fifo(container_id, send_signal)
            return
        done = await processes.run(self.arguments("start", container_id))
        if done.code != 0:
            raise error_from(done.output)

    async def update(self, container_id: str, resources: Mapping[str, Any], scratch: Path) -> None:
        """Change the limits (linux.resources) of a container. Raises ContainerError."""
        wanted = scratch / "resources.json"
        wanted.write_text(json.dumps(resources))
        try:
            done = await processes.run(self.arguments("update", "--resources", str(wanted), container_id))
        finally:
            wanted.unlink(missing_ok=True)
        if done.code != 0:
            raise ContainerError(f"{self.name} could not update container {container_id}: {done.output}")

    def _start_by_fifo(self, container_id: str, send_signal: Callable[[int], None]) -> None:
        """Write the byte that crun waits for. If the worker is killed at any line, the next worker can finish.

        The container's process is stopped meanwhile: once a writer has closed the FIFO without writing, crun reads in a
        busy loop, and exits if it finds the FIFO open again but still empty.
        """
        fifo = self._fifo(container_id)
        send_signal(signal.SIGSTOP)
        try:
            with open(os.open(fifo, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC), "wb", buffering=0) as pipe:
                pipe.write(b"\0")
            os.rename(fifo, fifo + _WRITTEN)
        except OSError as error:
            if error.errno in (errno.ENXIO, errno.EPIPE):
                raise ContainerError("the container ended before it was started") from None
            raise ContainerError(f"the container could not be started: {error}") from None
        self.finish_start(container_id, send_signal)

    def finish_start(self, container_id: str, send_signal: Callable[[int], None]) -> None:
        """Continue the container's process if `start` has left it stopped, perhaps in a worker that was killed."""
        if path_checks.exists(marker := self._fifo(container_id) + _WRITTEN):
            send_signal(signal.SIGCONT)
            os.unlink(marker)

    async def execute(self, container_id: str, process: dict[str, Any], scratch: Path, limit: float) -> Completed:
        """Run `process` (as in config.json) in a running container. `scratch` is a directory for temporary files.

        Raises TimeoutError after killing the process and its descendants, NotStarted, OSError.
        """
        self._executed += 1
        wanted, pid_file = (scratch / f"exec-{self._executed}.{kind}" for kind in ("json", "pid"))
        wanted.write_text(json.dumps(process))
        command = self.arguments("exec", "--process", str(wanted), "--pid-file", str(pid_file), container_id)
        try:
            done = await processes.run_users(
                _scored(command, process), limit=limit, end=lambda parent: _kill(parent, pid_file)
            )
            # The runtime writes the PID file once it has set the process up. If the file is missing, the error comes
            # from the runtime, not from the command.
            if done.code > 0 and not path_checks.exists(pid_file) and not _CONTAINERS_FAULT.search(done.output):
                raise NotStarted(f"{self.name} could not start the command: {' '.join(done.output.split())}")
            return done
        finally:
            wanted.unlink(missing_ok=True)
            pid_file.unlink(missing_ok=True)

    @asynccontextmanager
    async def command(
        self, container_id: str, process: dict[str, Any], scratch: Path, *, stdin: bool, quiet: bool
    ) -> AsyncIterator[Command]:
        """Run `process` interactively in a running container. Its input and output are closed at the end of the block.

        Raises CannotRun, ContainerError.
        """
        self._executed += 1
        files = Files.within(scratch, self._executed)
        size = process.get("consoleSize")
        with ExitStack() as starting:
            starting.callback(files.remove)
            files.process.write_text(json.dumps(process))
            logging = ("--log", f"{'file:' if self.name == 'crun' else ''}{files.log}", "--log-format", "json")
            options, console = ["--process", str(files.process), "--pid-file", str(files.pid_file)], None
            if process["terminal"] and self.name == "crun" and not quiet:
                console = starting.enter_context(console_socket.listening(files.log.with_suffix(".sock")))
                options += ["--console-socket", console.getsockname()]
            command = await exec.run(
                _scored([self.path, *self.options, *logging, "exec", *options, container_id], process),
                files,
                terminal=process["terminal"],
                stdin=stdin,
                quiet=quiet,
                size=Size(size["height"], size["width"]) if size else None,
                console=console,
            )
        try:
            yield command
        finally:
            command.close()

    def started(self, container_id: str) -> bool:
        """Whether a created container has been started."""
        return not path_checks.exists(self._fifo(container_id))

    def _fifo(self, container_id: str) -> str:
        return f"{self.state_root}/{container_id}/exec.fifo"

    def close(self) -> None:
        """Free the copy in memory."""
        if self._sealed >= 0:
            os.close(self._sealed)
            self._sealed, self._file_version = -1, ""


def error_from(output: str) -> ContainerError:
    """The error for a failure of the program, from its output."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    text = lines[-1] if lines else NO_REASON
    if _NOT_EXECUTABLE.search(text):
        text = "the file of the program to run has no permission to be executed (chmod +x), or its mount is noexec"
        return BadProgram(f"the container could not be created: {text}", "has no permission to be executed")
    if re.search(r"executable file .*not found|open executable|process: exec: .*: stat ", text):
        return BadProgram(f"the container could not be created: {text}", "was not found", is_missing=True)
    if sysctl := re.match(r"open /proc/sys/(\S+): No such file", text):
        text = f"there is no sysctl {sysctl[1].replace('/', '.')} on this node"
    if any(word in text.lower() for word in _TEMPORARY):
        return ContainerError(f"the container could not be created: {text}")
    return BadContainer(f"the container could not be created: {text}")


def _scored(command: list[str], process: Mapping[str, Any]) -> list[str]:
    """Wrap the command in a shell that sets the OOM score from `process`.

    `crun exec` ignores `oomScoreAdj`, so the process would otherwise inherit the worker's score.
    """
    script = '{ echo "$0" >/proc/self/oom_score_adj; } 2>/dev/null; exec "$@"'
    return ["/bin/sh", "-c", script, str(process.get("oomScoreAdj", 0)), *command]


def _kill(parent: int, pid_file: Path) -> None:
    """Kill the process that `exec` started; killing `exec` itself would leave it running in the container."""
    try:
        pid = int(pid_file.read_text())
        # The pid cannot have been reused while the parent still waits for the process.
        if other_processes.parent(pid) == parent:
            threading.Thread(target=process_tree.kill, args=(pid,), name="end of a check", daemon=True).start()
            return
    except OSError, ValueError:
        pass
    with suppress(ProcessLookupError):
        os.kill(parent, signal.SIGKILL)


def _sealed_copy(program: str) -> int:
    with Closing(linux_calls.memfd_create(os.path.basename(program), sealable=True)) as writable:
        with open(program, "rb") as source, os.fdopen(os.dup(writable), "wb") as target:
            shutil.copyfileobj(source, target)
        os.fchmod(writable, 0o755)
        linux_calls.add_seals(writable, _SEALS)
        # The kernel does not execute a file that is open for writing, so open it again read-only.
        return os.open(f"/proc/self/fd/{writable}", os.O_RDONLY | os.O_CLOEXEC)
