"""Forks the first worker and manager process from the daemon, after the imports that they have in common.

So they start sooner, and share the memory of these modules. The daemon forks only here, before it has a second
thread or has used gRPC, which may be used after a fork, not before
(https://github.com/grpc/grpc/blob/master/doc/fork_support.md). Later children are started with exec, also when one has
died: so they run the version that an upgrade has installed since.
"""

import asyncio
import gc
import importlib
import os
import sys
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from flota.base.own_memory import limit_heap, set_command_line
from flota.base.stored import release
from flota.node.process import ENVIRONMENT, MAX_LINE, Process, execute, program
from flota.rpc.auth.tokens import DIGEST_LENGTH, SECRET_LENGTH, JoinToken, joiner_certificate
from flota.rpc.contract import methods
from flota.v1.enums import settle_enums

# What worker and manager both import, beside the daemon's own modules: at their start, and in their first moments.
_IMPORTS = (
    "_strptime",
    "cryptography.hazmat.backends.openssl.backend",
    "encodings.idna",
    "prometheus_client.core",
    "tomllib",
    "flota.rpc.auth.authentication",
    "flota.base.child",
    "flota.rpc.grpc_workarounds.draining_loop",
)


def load(modules: Iterable[str] = ()) -> None:
    """Import what processes forked from now on share: what they have in common, and what these programs run."""
    for name in (*_IMPORTS, *map(_main_of, modules)):
        importlib.import_module(name)
    # Each of them would do this at its start.
    settle_enums()
    methods()
    # The first use of the cryptographic library takes milliseconds, for which a join would have to wait.
    joiner_certificate(JoinToken("0" * DIGEST_LENGTH, "0" * SECRET_LENGTH))
    release()
    limit_heap()
    # What follows keeps the processes from writing to memory that they share, which copies it page by page.
    # Imported objects are excluded from garbage collection, which writes to them.
    gc.collect()
    gc.freeze()
    # Names that this cache of methods drops have their references counted.
    sys._clear_type_cache()


def _main_of(module: str) -> str:
    return f"{module}.__main__"


class IdleProcess(NamedTuple):
    """A process that waits for its configuration, and our ends of its standard input and output."""

    pid: int
    stdin: int
    stdout: int


class Prefork:
    """Forked processes that are not in use yet, by the module that each runs."""

    def __init__(self) -> None:
        self._waiting: dict[str, IdleProcess] = {}

    def fork(self, programs: Iterable[Sequence[str]]) -> None:
        """Have a process for each command line that is one of ours. In it this ends as programs do: by SystemExit."""
        load()
        if len(os.listdir("/proc/self/task")) > 1:
            # A library has started a thread, whose locks would stay locked in a fork: so all children are started with
            # exec.
            return
        for name in [argv[-1] for argv in programs if list(argv) == program(argv[-1])]:
            (their_stdin, stdin), (stdout, their_stdout) = os.pipe(), os.pipe()
            pid = os.fork()
            if not pid:
                _set_up_child(name, their_stdin, their_stdout)
                # Not before the fork: what this one writes to would stay with the others, too, as it was.
                sys.exit(importlib.import_module(_main_of(name)).main())
            os.close(their_stdin)
            os.close(their_stdout)
            self._waiting[name] = IdleProcess(pid, stdin, stdout)

    async def launch(self, argv: Sequence[str], descriptors: Sequence[int] = ()) -> Process:
        """Start a process, as `execute` does. Raises OSError."""
        if list(argv) == program(argv[-1]) and (waiting := self._waiting.pop(argv[-1], None)) is not None:
            return await Forked.of(waiting)
        return await execute(argv, descriptors)

    def close(self) -> None:
        """End the processes that were not used."""
        for pid, *pipes in self._waiting.values():
            for pipe in pipes:
                os.close(pipe)
            os.waitpid(pid, 0)
        self._waiting.clear()


def _set_up_child(name: str, stdin: int, stdout: int) -> None:
    """Be like a program that `execute` has started."""
    os.setsid()
    os.chdir("/")
    os.dup2(stdin, 0)
    os.dup2(stdout, 1)
    # Among them the other processes' standard inputs: they detect the daemon's end by EOF there.
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    sys.stdin, sys.stdout = os.fdopen(0, closefd=False), os.fdopen(1, "w", closefd=False)
    for variable, value in ENVIRONMENT.items():
        os.environ.setdefault(variable, value)
    set_command_line(program(name))


class Forked:
    """A process of the above; to the daemon it is like an asyncio.subprocess.Process."""

    def __init__(self, pid: int, stdin: asyncio.StreamWriter, stdout: asyncio.StreamReader) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self.stdin: asyncio.StreamWriter | None = stdin
        self.stdout: asyncio.StreamReader | None = stdout
        self._handle = os.pidfd_open(pid)
        self._ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(self._handle, self._reap)

    @classmethod
    async def of(cls, waiting: IdleProcess) -> "Forked":
        """Take over one that waits."""
        loop = asyncio.get_running_loop()
        stdout = asyncio.StreamReader(limit=MAX_LINE)
        reading, writing = asyncio.StreamReaderProtocol(stdout), asyncio.StreamReaderProtocol(asyncio.StreamReader())
        await loop.connect_read_pipe(lambda: reading, os.fdopen(waiting.stdout, "rb", 0))
        transport, _ = await loop.connect_write_pipe(lambda: writing, os.fdopen(waiting.stdin, "wb", 0))
        return cls(waiting.pid, asyncio.StreamWriter(transport, writing, None, loop), stdout)

    def _reap(self) -> None:
        asyncio.get_running_loop().remove_reader(self._handle)
        os.close(self._handle)
        self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        self._ended.set()

    def send_signal(self, signal: int) -> None:
        """Raises ProcessLookupError when it has ended."""
        if self.returncode is not None:
            raise ProcessLookupError
        os.kill(self.pid, signal)

    async def wait(self) -> int:
        """Wait for its end; gives its exit status, negative for a signal."""
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode
