"""Interactive commands in a running container, with input, output, a terminal, signals and an exit code.

The runtime's `exec` stays the command's parent and collects its exit code. The command has started once the runtime has
written the PID file. Without a terminal, the command inherits three pipes from the worker.

With a terminal, crun sends the container's PTY to the worker (console_socket.py). runc does that only if it detaches.
For runc, and for commands whose output is discarded, there are therefore two PTYs, and the runtime copies data between
them. The worker's PTY is then in raw mode, and the inner one is resized through a copy of the runtime's descriptor.

There is backpressure: if the caller reads slowly, the command blocks in its writes.
"""

import asyncio
import errno
import fcntl
import json
import os
import pty
import re
import signal
import socket
import struct
import subprocess
import termios
import threading
import tty
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flota.base import linux_calls
from flota.base.background import cancel, to_the_end
from flota.base.backoff import Backoff
from flota.base.c_library import libc
from flota.base.files.descriptors import Closing
from flota.base.pipe import Pipe
from flota.base.processes import other_processes, programs
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import console_socket, process_tree, processes

STDOUT, STDERR = 1, 2
# The most bytes in one message. Each message has a cost in every process that relays it.
_CHUNK = 120 << 10
# The output buffer's size in chunks after the command has exited. It exceeds what the two PTYs can hold.
_LAST_CHUNKS = 256
_START_LIMIT = 30.0
# Seconds to wait for output from the children of a command that has exited, as in Docker. A daemon may keep the pipes
# open forever. Time in which the caller does not read is not counted.
_LATE_OUTPUT_WAIT = 2.0
_FIRST_PAUSE, _LAST_PAUSE = 0.002, 0.05
# Seconds between the termination signal and SIGKILL.
_GRACE = 10.0
_NOT_EXECUTABLE, _NOT_FOUND = 126, 127
_SYS_PIDFD_GETFD = 438
_MISSING = re.compile("no such file or directory|executable file not found", re.IGNORECASE)
_sinks: set[asyncio.Task[int]] = set()


class CannotRun(ContainerError):
    """The container has no such command, or it cannot be executed. `code` is the exit code that a shell would give."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.code = _NOT_FOUND if _MISSING.search(reason) else _NOT_EXECUTABLE


@dataclass(frozen=True)
class Size:
    """The size of a terminal."""

    rows: int
    columns: int


@dataclass(frozen=True)
class Files:
    """Temporary files for exchanging data with the runtime; removed once the command runs."""

    process: Path
    pid_file: Path
    log: Path

    @classmethod
    def within(cls, scratch: Path, number: int) -> Files:
        """The files for the command with this number."""
        return cls(*(scratch / f"exec-{number}.{kind}" for kind in ("json", "pid", "log")))

    def pid(self) -> int:
        """The command's process id; 0 until it has started."""
        try:
            return int(self.pid_file.read_text())
        except FileNotFoundError, ValueError:
            return 0

    def reason(self) -> str:
        """Why the runtime could not start the command."""
        with suppress(OSError, ValueError, IndexError, KeyError):
            return str(json.loads(self.log.read_text().splitlines()[-1])["msg"])
        return "the runtime did not say why it could not be run"

    def remove(self) -> None:
        """Delete the files."""
        for file in (self.process, self.pid_file, self.log):
            file.unlink(missing_ok=True)


class Command:
    """A command that `run` started. Always call `close`, which disconnects the stdio of a still running command."""

    def __init__(self, process: subprocess.Popen[bytes], terminal: bool, stdin: int, outputs: dict[int, int]) -> None:
        """`outputs`: descriptor → STDOUT or STDERR. The descriptors are non-blocking, and `close` closes them."""
        self.pid = 0
        self._process = process
        self._terminal = terminal
        self._stdin = stdin
        self._outputs = outputs
        self._output: Pipe[tuple[int, bytes]] = Pipe()
        self._reaped = asyncio.create_task(_reap(process), name=f"exec {process.pid}")

    @property
    def has_ended(self) -> bool:
        """Whether the command has ended."""
        return self._reaped.done()

    async def started(self, files: Files) -> None:
        """Wait until the runtime has started the command. Raises CannotRun, ContainerError."""
        backoff = Backoff(_FIRST_PAUSE, _LAST_PAUSE, jitter=0)
        try:
            async with asyncio.timeout(_START_LIMIT):
                while not self.has_ended and not self.pid:
                    self.pid = files.pid()
                    if not self.pid:
                        await asyncio.wait((self._reaped,), timeout=backoff.next_delay())
        except TimeoutError:
            raise ContainerError(f"the command did not start within {_START_LIMIT:g} s") from None
        if not self.pid:
            # The command may have exited already, leaving only its PID file.
            self.pid = files.pid()
        if not self.pid:
            raise CannotRun(files.reason())

    def use_terminal(self, descriptor: int) -> None:
        """Read and write the container's PTY instead of the worker's. `close` closes the descriptor."""
        self.close()
        os.set_blocking(descriptor, False)
        self._stdin, self._outputs = descriptor, {descriptor: STDOUT}

    async def output(self) -> AsyncGenerator[tuple[int, bytes]]:
        """Yields the output until the command ends: STDOUT or STDERR, and bytes."""
        pipe: Pipe[tuple[int, bytes]] = Pipe(2)
        self._output = pipe
        outputs = self._outputs.items()
        readers = [asyncio.create_task(self._read(descriptor, kind, pipe)) for descriptor, kind in outputs]
        everything = asyncio.gather(*readers, return_exceptions=True)
        everything.add_done_callback(lambda _: pipe.end())
        releasing = asyncio.create_task(self._release_runtime(pipe)) if self._terminal else None
        try:
            async for part in pipe:
                yield part
        finally:
            pipe.close()
            for reader in readers:
                reader.cancel()
            await cancel(releasing)
            await everything

    async def _release_runtime(self, pipe: Pipe[tuple[int, bytes]]) -> None:
        """Buffer the remaining output once the command has exited, even if the caller does not read.

        The runtime reaps the command only after writing all output. Until then the container cannot exit.
        """
        with suppress(ProcessLookupError), Closing(linux_calls.pidfd_open(self.pid)) as pidfd:
            if self._runs():
                await programs.readable(pidfd)
        pipe.widen(_LAST_CHUNKS)

    def hush(self) -> None:
        """End the current iteration over `output`."""
        self._output.close()

    async def _read(self, descriptor: int, kind: int, pipe: Pipe[tuple[int, bytes]]) -> None:
        now, wait_left = asyncio.get_running_loop().time, _LATE_OUTPUT_WAIT
        while True:
            try:
                data = os.read(descriptor, _CHUNK)
            except BlockingIOError:
                if not self.has_ended:
                    await self._readable(descriptor)
                    continue
                if wait_left <= 0:
                    return
                deadline = now() + wait_left
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await programs.readable(descriptor)
                wait_left = deadline - now()
                continue
            except OSError as error:
                if error.errno == errno.EIO:
                    # The terminal has hung up.
                    return
                raise
            if not data or not await pipe.put((kind, data)):
                return

    async def _readable(self, descriptor: int) -> None:
        waiting = asyncio.create_task(programs.readable(descriptor))
        try:
            await asyncio.wait((waiting, self._reaped), return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel(waiting)

    async def write(self, data: bytes) -> None:
        """Write to the command's stdin, waiting while it is full. Does nothing if the command has closed stdin."""
        rest = memoryview(data)
        while rest and self._stdin >= 0:
            try:
                rest = rest[os.write(self._stdin, rest) :]
            except BlockingIOError:
                await programs.writable(self._stdin)
            except OSError as error:
                if error.errno in (errno.EPIPE, errno.EIO):
                    return
                raise

    async def end_input(self) -> None:
        """Close the command's input."""
        if self._terminal:
            # A terminal's input cannot be closed, so send Ctrl-D, which the line discipline treats as EOF.
            await self.write(b"\x04")
        elif self._stdin >= 0:
            os.close(self._stdin)
            self._stdin = -1

    def resize(self, size: Size) -> None:
        """Change the size of the terminal."""
        if self._terminal and not self.has_ended:
            with suppress(OSError):
                _set_size(self._stdin, size)
                _set_inner_size(self._process.pid, size)

    def signal(self, number: int) -> None:
        """Send a signal to the command, unless it has exited. SIGINT and SIGTERM also go to its children."""
        if number in (signal.SIGINT, signal.SIGTERM):
            self._signal_tree(partial(process_tree.interrupt, self.pid, number))
        elif self._runs():
            with suppress(OSError, ValueError):
                os.kill(self.pid, number)

    async def wait(self) -> int:
        """Wait for the exit code: 128 + signal if one killed the command."""
        code = await asyncio.shield(self._reaped)
        return 128 - code if code < 0 else code

    async def end(self) -> None:
        """Stop the command, children first: with SIGHUP (terminal) or SIGTERM, then SIGKILL after a grace period."""
        number = signal.SIGHUP if self._terminal else signal.SIGTERM
        if not self._signal_tree(partial(process_tree.end, self.pid, number, _GRACE)) and not self.has_ended:
            self._process.send_signal(number)
        await asyncio.wait((self._reaped,), timeout=2 * _GRACE)
        if not self.has_ended:
            self._process.kill()
            await asyncio.wait((self._reaped,))

    async def drain(self) -> None:
        """Discard the output until the command ends."""
        async for _ in self.output():
            pass
        await self.wait()

    def close(self) -> None:
        """Close the command's pipes or terminal."""
        for descriptor in {self._stdin, *self._outputs} - {-1}:
            os.close(descriptor)
        self._stdin, self._outputs = -1, {}

    def _runs(self) -> bool:
        """Whether the command is running. Its PID cannot be reused while the runtime is still its parent."""
        with suppress(OSError, ValueError):
            return not self.has_ended and other_processes.parent(self.pid) == self._process.pid
        return False

    def _signal_tree(self, work: Callable[[], None]) -> bool:
        """If the command is running, start `work` in a new thread and return True. `work` must time out by itself."""
        if runs := self._runs():
            threading.Thread(target=work, name="end of a command", daemon=True).start()
        return runs


async def run(
    command: Sequence[str],
    files: Files,
    *,
    terminal: bool,
    stdin: bool,
    quiet: bool,
    size: Size | None,
    console: socket.socket | None,
) -> Command:
    """Start the runtime's `command`, and wait until it has started the program in the container.

    `quiet`: discard the output. `console`: the socket to which the runtime sends the terminal.
    Raises CannotRun, ContainerError.
    """
    try:
        made = _with_terminal(command, size) if terminal else _with_pipes(command, stdin, quiet)
    except OSError as error:
        raise ContainerError(f"the command could not be started: {error}") from None
    try:
        await made.started(files)
        if console is not None:
            made.use_terminal(console_socket.receive(console))
        if size is not None:
            # The program may have started before the size was set: set it again to notify it.
            made.resize(size)
    except BaseException:
        await to_the_end(_discard(made))
        raise
    return made


async def _discard(command: Command) -> None:
    if not command.has_ended:
        await command.end()
    command.close()


def _with_terminal(command: Sequence[str], size: Size | None) -> Command:
    ours, theirs = pty.openpty()
    try:
        tty.setraw(theirs)
        if size is not None:
            _set_size(theirs, size)
        process = programs.start(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True)
    except BaseException:
        os.close(ours)
        raise
    finally:
        os.close(theirs)
    os.set_blocking(ours, False)
    return Command(process, True, ours, {ours: STDOUT})


@contextmanager
def _output(quiet: bool) -> Iterator[int]:
    """Yield the target for the command's stdout and stderr.

    With `quiet`, a separate `cat` process discards the output, because the command may outlive this worker.
    """
    if not quiet:
        yield subprocess.PIPE
        return
    reader, writer = os.pipe()
    try:
        processes.open_to_all(writer)
        sink = programs.start(["cat"], stdin=reader, stdout=subprocess.DEVNULL, start_new_session=True)
        reaped = asyncio.create_task(_reap(sink), name=f"output of an exec {sink.pid}")
        _sinks.add(reaped)
        reaped.add_done_callback(_sinks.discard)
        yield writer
    finally:
        os.close(reader)
        os.close(writer)


def _with_pipes(command: Sequence[str], stdin: bool, quiet: bool) -> Command:
    with processes.no_input() as nothing, _output(quiet) as out:
        process = programs.start(
            command,
            stdin=subprocess.PIPE if stdin else nothing,
            stdout=out,
            stderr=out,
            start_new_session=True,
            bufsize=0,
        )
    ends = [None if one is None else os.dup(one.fileno()) for one in (process.stdin, process.stdout, process.stderr)]
    for one in (process.stdin, process.stdout, process.stderr):
        if one is not None:
            one.close()
    process.stdin = process.stdout = process.stderr = None
    given, output_end, error_end = ends
    outputs = {end: kind for end, kind in ((output_end, STDOUT), (error_end, STDERR)) if end is not None}
    for descriptor in ends:
        if descriptor is not None:
            os.set_blocking(descriptor, False)
            processes.open_to_all(descriptor)
    if output_end is not None:
        # A default pipe holds only half a chunk. The kernel may refuse, because it limits the memory of all pipes.
        with suppress(OSError):
            fcntl.fcntl(output_end, fcntl.F_SETPIPE_SZ, _CHUNK)
    return Command(process, False, -1 if given is None else given, outputs)


async def _reap(process: subprocess.Popen[bytes]) -> int:
    await processes.ended(process)
    return process.returncode


def _set_size(descriptor: int, size: Size) -> None:
    fcntl.ioctl(descriptor, termios.TIOCSWINSZ, struct.pack("HHHH", size.rows, size.columns, 0, 0))


def _set_inner_size(runtime: int, size: Size) -> None:
    """Set the size of the terminal that the runtime made; the kernel notifies the programs in it. Raises OSError."""
    with Closing(linux_calls.pidfd_open(runtime)) as process:
        for name in os.listdir(f"/proc/{runtime}/fd"):
            if not os.readlink(f"/proc/{runtime}/fd/{name}").endswith("/ptmx"):
                continue
            copy = libc.syscall(_SYS_PIDFD_GETFD, process, int(name), 0)
            if copy >= 0:
                try:
                    _set_size(copy, size)
                finally:
                    os.close(copy)
