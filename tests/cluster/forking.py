"""A fork server that starts flota's programs for tests, with their modules already imported.

The imports take half a second of CPU time, and tests start hundreds of daemons and workers. Each program runs its own
`__main__` in a separate process. Processes that a daemon starts later are started normally.

    python -m tests.cluster.forking DESCRIPTOR   runs the fork server, which exits with its parent
"""

import asyncio
import atexit
import fcntl
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from pkgutil import iter_modules
from tempfile import TemporaryFile
from typing import IO, Any, NoReturn

from flota.base import linux_calls
from flota.base.lazy_imports import resolve_lazy_imports
from flota.base.processes.own_memory import set_command_line
from flota.lab import kernel
from flota.lab.machine import environment

ROOT = Path(__file__).parents[2]
_NAMESPACES = {
    "net": kernel.CLONE_NEWNET,
    "uts": kernel.CLONE_NEWUTS,
    "ipc": kernel.CLONE_NEWIPC,
    "cgroup": kernel.CLONE_NEWCGROUP,
    "pid": kernel.CLONE_NEWPID,
    # Enter the mount namespace last, because it has a different /proc.
    "mnt": kernel.CLONE_NEWNS,
}
# Commands import these packages' modules on demand. Every further module makes each fork slower.
_COMMAND_PACKAGES = (
    "flota.cli",
    "flota.cli.arguments",
    "flota.cli.commands",
    "flota.cli.output",
    "flota.cli.service",
    "flota.cli.stack",
    "flota.client",
    "flota.client.stacks",
    "flota.stacks.translation",
)
_COMMAND_LIBRARIES = ("difflib", "jsonschema")
# The PID is written with this fixed width, so that reading it does not consume the exit status.
_DIGITS = 12
# Higher than any file descriptor of a test process.
_HIGH = 700
# Padding in the fork server's argv, which forked processes overwrite with their own command line.
_ROOM = " " * 1000


class Program:
    """A running program, with the interface of asyncio.subprocess.Process."""

    def __init__(self, pid: int, status: int, pipes: Sequence[int]) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self.stdin: asyncio.StreamWriter | None = None
        self.stdout: asyncio.StreamReader | None = None
        self._status, self._pipes = status, pipes
        self._ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(status, self._end)

    async def connect(self) -> None:
        """Wrap the pipes to the program's stdin and stdout in asyncio streams."""
        loop = asyncio.get_running_loop()
        stdin, stdout = self._pipes
        self.stdout = asyncio.StreamReader()
        reading, writing = (asyncio.StreamReaderProtocol(one) for one in (self.stdout, asyncio.StreamReader()))
        await loop.connect_read_pipe(lambda: reading, os.fdopen(stdout, "rb", 0))
        transport, _ = await loop.connect_write_pipe(lambda: writing, os.fdopen(stdin, "wb", 0))
        self.stdin = asyncio.StreamWriter(transport, writing, None, loop)

    def _end(self) -> None:
        asyncio.get_running_loop().remove_reader(self._status)
        self.returncode = int(os.read(self._status, 100))
        os.close(self._status)
        self._ended.set()

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    async def wait(self) -> int:
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode


class Forked:
    """A running program, with the interface of subprocess.Popen."""

    def __init__(self, pid: int, status: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._status = status

    def wait(self, timeout: float | None = None) -> int | None:
        """The exit status; None if the program still runs after `timeout` seconds."""
        if self.returncode is None:
            ended = select.poll()
            ended.register(self._status)
            if ended.poll(None if timeout is None else timeout * 1000):
                self.returncode = int(os.read(self._status, 100))
                os.close(self._status)
        return self.returncode

    def poll(self) -> int | None:
        return self.wait(0)

    def kill(self) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


class Process(Forked):
    """A running program with text pipes."""

    def __init__(self, module: str, arguments: Sequence[str], netns: str) -> None:
        """Run `python -m MODULE ARGUMENTS` in the test's mount namespace, and in the network namespace at `netns`."""
        (stdin, ours), (theirs, stdout) = os.pipe(), os.pipe()
        self.stdin, self.stdout = os.fdopen(ours, "w"), os.fdopen(theirs)
        try:
            streams = stdin, stdout, 2
            super().__init__(*_ask(streams, module, arguments, os.environ, os.getpid(), ("mnt",), netns=netns))
        finally:
            os.close(stdin)
            os.close(stdout)


def start_flota(arguments: Sequence[str], log: Path, env: Mapping[str, str], inside: int) -> Forked:
    """Start the command line without input, in a new session and in all namespaces of the process `inside`."""
    with open(os.devnull) as stdin, log.open("wb") as output:
        streams = stdin.fileno(), output.fileno(), output.fileno()
        return Forked(*_ask(streams, "flota.cli", arguments, env, inside, tuple(_NAMESPACES)))


async def start(
    module: str, *arguments: str, stderr: int, env: Mapping[str, str], inside: int = 0, piped: bool = False
) -> Program:
    """Run `python -m MODULE ARGUMENTS` in the test's folder.

    `inside` is the PID whose mount, network and UTS namespaces the program enters. With `piped`, stdin and stdout are
    pipes. Otherwise stdin is /dev/null and stdout is inherited.
    """
    pipes: tuple[int, ...] = ()
    if piped:
        (stdin, ours), (theirs, stdout) = os.pipe(), os.pipe()
        pipes = ours, theirs
    else:
        stdin, stdout = os.open(os.devnull, os.O_RDONLY), os.dup(1)
    try:
        pid, status = await asyncio.to_thread(
            _ask, (stdin, stdout, stderr), module, arguments, env, inside, ("net", "uts", "mnt")
        )
    finally:
        os.close(stdin)
        os.close(stdout)
    program = Program(pid, status, pipes)
    if piped:
        await program.connect()
    return program


def run(
    module: str,
    argv: Sequence[str],
    input: str | None,
    timeout: float | None,
    env: Mapping[str, str],
    inside: int,
    folder: str = "",
) -> subprocess.CompletedProcess[str]:
    """Run `python -m MODULE` with the command line `argv` in all namespaces of the process `inside`, and wait.

    On timeout, kill the program and raise TimeoutExpired.
    """
    with TemporaryFile("w+") as stdin, TemporaryFile("w+") as stdout, TemporaryFile("w+") as stderr:
        stdin.write(input or "")
        stdin.seek(0)
        streams = stdin.fileno(), stdout.fileno(), stderr.fileno()
        pid, status = _ask(streams, module, argv[1:], env, inside, tuple(_NAMESPACES), folder=folder)
        try:
            if not select.select([status], [], [], timeout)[0]:
                with suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)
                raise subprocess.TimeoutExpired(argv, timeout or 0)
            code = int(os.read(status, 100))
        finally:
            os.close(status)
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(argv, code, stdout.read(), stderr.read())


def flota(*arguments: str, input: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
    """Run the command line outside any lab, with `variables` added to the environment."""
    return run("flota.cli", ["flota", *arguments], input, 180, os.environ | variables, 0)


def launch(module: str, arguments: Sequence[str], ends: Sequence[int]) -> tuple[IO[bytes], Callable[[], object]]:
    """Replace flota.lab.machine.Launcher.start, so that labs also start from the fork server."""
    stdin, ours = os.pipe()
    null = os.open(os.devnull, os.O_RDWR)
    try:
        _, status = _ask((stdin, null, null), module, arguments, environment(), 0, (), ends, "/")
    finally:
        os.close(stdin)
        os.close(null)

    def wait() -> None:
        os.read(status, 100)
        os.close(status)

    return os.fdopen(ours, "wb"), wait


def _ask(
    streams: Sequence[int],
    module: str,
    arguments: Sequence[str],
    env: Mapping[str, str],
    inside: int,
    namespaces: Sequence[str],
    ends: Sequence[int] = (),
    folder: str = "",
    netns: str = "",
) -> tuple[int, int]:
    """Ask the fork server to run a program. Return its PID and the descriptor that delivers its exit status."""
    status, theirs = os.pipe()
    request = {
        "module": module,
        "arguments": arguments,
        "env": dict(env),
        "folder": folder or os.getcwd(),
        "ends": ends,
        "inside": inside,
        "netns": netns,
        "namespaces": namespaces if inside else (),
    }
    try:
        socket.send_fds(_parent(), [json.dumps(request).encode()], [*streams, theirs, *ends])
    finally:
        os.close(theirs)
    return int(os.read(status, _DIGITS)), status


@cache
def _parent() -> socket.socket:
    """Start the fork server and return the socket to it. The server exits on EOF, when this process does."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        number = theirs.fileno()
        command = [sys.executable, "-m", "tests.cluster.forking", str(number), _ROOM]
        # The server outlives the current test, so it must not load that test's sitecustomize.py.
        subprocess.Popen(command, pass_fds=[number], cwd=ROOT, env=os.environ | {"PYTHONPATH": ""})
    return ours


def _serve(requests: socket.socket) -> None:
    for package in map(importlib.import_module, _COMMAND_PACKAGES):
        for module in iter_modules(package.__path__):
            if module.name != "__main__":
                importlib.import_module(f"{package.__name__}.{module.name}")
    for library in _COMMAND_LIBRARIES:
        importlib.import_module(library)
    resolve_lazy_imports()
    importlib.import_module("flota.node.__main__").prepare()
    _compile_seccomp_filter_once()
    gc.freeze()
    events = select.poll()
    events.register(requests, select.POLLIN)
    # By the pidfd of each running program: its PID, and the descriptor for its exit status.
    running: dict[int, tuple[int, int]] = {}
    while True:
        for ready, _ in events.poll():
            if ready in running:
                events.unregister(ready)
                os.close(ready)
                _report_exit(*running.pop(ready))
                continue
            text, descriptors, _, _ = socket.recv_fds(requests, 1 << 17, 250)
            if not text:
                return
            request, status = json.loads(text), descriptors.pop(3)
            pid = _fork(request)
            if pid == 0:
                requests.detach()
                _become(request, descriptors[:3], descriptors[3:])
            for one in descriptors:
                os.close(one)
            if pid is None:
                os.close(status)
                continue
            with suppress(BrokenPipeError):
                os.write(status, f"{pid:{_DIGITS}}".encode())
            handle = linux_calls.pidfd_open(pid)
            running[handle] = pid, status
            events.register(handle, select.POLLIN)


def _compile_seccomp_filter_once() -> None:
    """Let forked workers inherit the default filter, which would take a sixth of each one's start."""
    from flota.worker.runtime import machine
    from flota.worker.runtime.security import capabilities, libseccomp, seccomp

    compile_profile = libseccomp.compile_profile
    default = seccomp.profile(capabilities.effective((), (), machine._capabilities()), os.uname().machine)
    with suppress(OSError):
        compiled = compile_profile(default)
        libseccomp.compile_profile = lambda profile: compiled if profile == default else compile_profile(profile)


def _fork(request: dict[str, Any]) -> int | None:
    """Fork into the requested PID namespace. Return None if that is gone."""
    if "pid" not in request["namespaces"]:
        return os.fork()
    pid = None
    try:
        kernel.enter(f"/proc/{request['inside']}/ns/pid", kernel.CLONE_NEWPID)
        pid = os.fork()
    except OSError as error:
        print(f"cannot start {request['module']}: {error}", file=sys.stderr)
    if pid != 0:
        kernel.enter("/proc/self/ns/pid", kernel.CLONE_NEWPID)
    return pid


def _report_exit(pid: int, status: int) -> None:
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with suppress(BrokenPipeError):
        os.write(status, str(code).encode())
    os.close(status)


def _become(request: dict[str, Any], streams: Sequence[int], ends: Sequence[int]) -> NoReturn:
    """Enter the other namespaces, keep only the request's descriptors, and run the program."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    for name in request["namespaces"]:
        if name != "pid":
            kernel.enter(f"/proc/{request['inside']}/ns/{name}", _NAMESPACES[name])
    if request["netns"]:
        kernel.enter(request["netns"], kernel.CLONE_NEWNET)
    # The extra descriptors keep the numbers that they have in the test's process.
    moved = [fcntl.fcntl(end, fcntl.F_DUPFD, _HIGH) for end in ends]
    linux_calls.close_range(3, _HIGH - 1)
    for one, number in zip(moved, request["ends"], strict=True):
        os.dup2(one, number)
    linux_calls.close_range(_HIGH)
    os.chdir(request["folder"])
    _run(request["module"], request["arguments"], request["env"])


def _run(module: str, arguments: list[str], env: dict[str, str]) -> NoReturn:
    """Run as `python -m MODULE ARGUMENTS` in this process."""
    os.setsid()
    os.environ.clear()
    os.environ.update(env)
    set_command_line([sys.executable, "-m", module, *arguments])
    sys.argv = [module, *arguments]
    # Forget the earlier import, which runpy would warn about.
    for name in (f"{module}.__main__", module):
        if not hasattr(sys.modules.get(name), "__path__"):
            sys.modules.pop(name, None)
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as ended:
        if not isinstance(ended.code, int | None):
            raise
        _exit_without_teardown(ended.code or 0)
    _exit_without_teardown(0)


def _exit_without_teardown(status: int) -> NoReturn:
    """Exit as Python does, but free no modules: that copies their shared pages, and costs more than most commands."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
