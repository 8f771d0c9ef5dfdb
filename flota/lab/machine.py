"""Manages a lab's machines from the host: boots, finds and kills them, and runs commands in them.

A machine is found by the command line of its init process (init.py), so there is no stored state that could be stale.
"""

import json
import os
import select
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

from flota.base import linux_calls
from flota.lab import cgroups, layout
from flota.lab.errors import LabError
from flota.lab.init import LAUNCHER, Boot

_MODULE = "flota.lab.init"
_TOOLS = ("ip", "nft", "nsenter")
_LIMIT_SECONDS = 60.0
# Frozen tasks are thawed only after this time, when they have got SIGKILL and can write nothing more.
_THAW_SECONDS = 0.5
_REBOOT_COMMAND = shlex.join([sys.executable, "-P", "-m", "flota.lab.power_off"])


class Booting:
    """A machine that has its namespaces and waits for `go`. It exits if the process that holds this object dies.

    `process` is the machine's initial process, or None if a Launcher forked the machine.
    """

    def __init__(
        self, lab: str, name: str, stdin: IO[bytes], stdout: IO[bytes], process: subprocess.Popen[bytes] | None = None
    ) -> None:
        self.lab = lab
        self.name = name
        self._stdin, self._stdout = stdin, stdout
        self._process = process
        self.pid = 0

    def wait_until_ready(self) -> None:
        """Wait until the machine's namespaces exist. Raises LabError with the machine's error message."""
        ready, _, _ = select.select([self._stdout], [], [], _LIMIT_SECONDS)
        line = self._stdout.readline().decode(errors="replace").strip() if ready else "no answer"
        self._stdout.close()
        if self._process is not None:
            self._process.wait()
        if line != "ready":
            self.give_up()
            raise LabError(f"{self.name} does not boot: {line.removeprefix('failed ') or 'its first process died'}")
        self.pid = find(self.lab).get(self.name, 0)
        if not self.pid:
            raise LabError(f"{self.name} does not boot: its first process died")

    def go(self) -> None:
        """Let the machine start its daemon. From now on it outlives this process."""
        with suppress(BrokenPipeError):
            self._stdin.write(b"go\n")
            self._stdin.flush()
        self._stdin.close()

    def give_up(self) -> None:
        """Make the machine exit without starting its daemon."""
        with suppress(BrokenPipeError):
            self._stdin.close()


class Launcher:
    """A process that imports the daemon's modules once and forks each machine.

    Forking takes a third of the CPU time of separate starts. `close` stops the launcher; the machines keep running.
    """

    def __init__(self, lab: str, names: Collection[str], daemon: Sequence[str]) -> None:
        self._lab = lab
        self._ours: dict[str, tuple[IO[bytes], IO[bytes]]] = {}
        self._theirs: dict[str, tuple[int, int]] = {}
        for name in names:
            (their_stdin, stdin), (stdout, their_stdout) = os.pipe(), os.pipe()
            self._ours[name] = os.fdopen(stdin, "wb"), os.fdopen(stdout, "rb")
            self._theirs[name] = their_stdin, their_stdout
        ends = [end for pair in self._theirs.values() for end in pair]
        try:
            # The daemon's arguments also reserve the argv space that the forked processes overwrite.
            self._stdin, self._wait = self.start(_MODULE, [lab, LAUNCHER, *daemon], ends)
        finally:
            for end in ends:
                os.close(end)

    @staticmethod
    def start(module: str, arguments: Sequence[str], ends: Sequence[int]) -> tuple[IO[bytes], Callable[[], object]]:
        """Start a module with these file descriptors. Return its standard input and a function that waits for it."""
        process = subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=ends,
            cwd="/",
            env=environment(),
        )
        assert process.stdin is not None
        return process.stdin, process.wait

    def boot(self, name: str, config: Boot) -> Booting:
        """Start a machine's first process, as the function `boot` does."""
        with suppress(BrokenPipeError):
            self._stdin.write(json.dumps([name, *self._theirs[name]]).encode() + b"\n" + config.line())
            self._stdin.flush()
        return Booting(self._lab, name, *self._ours.pop(name))

    def close(self) -> None:
        """Stop the launcher. No further machines can be booted."""
        with suppress(BrokenPipeError):
            self._stdin.close()
        for pair in self._ours.values():
            for end in pair:
                end.close()
        self._wait()


def boot(lab: str, name: str, config: Boot) -> Booting:
    """Start a machine's first process."""
    process = subprocess.Popen(
        [sys.executable, "-m", _MODULE, lab, name],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        cwd="/",
        env=environment(),
    )
    assert process.stdin is not None
    assert process.stdout is not None
    with suppress(BrokenPipeError):
        process.stdin.write(config.line())
        process.stdin.flush()
    return Booting(lab, name, process.stdin, process.stdout, process)


def environment(python: str = "") -> dict[str, str]:
    """Return the environment for a machine's processes.

    The flota installed with `python` is first on PATH. Variables that select a daemon, such as FLOTA_HOST, are removed.
    """
    leading_away = ("FLOTA_HOST", "FLOTA_CONTEXT", "FLOTA_CREDENTIALS", "DOCKER_HOST")
    kept = {name: value for name, value in os.environ.items() if name not in leading_away}
    path = layout.path_with(python or sys.executable, kept.get("PATH", os.defpath))
    # FLOTA_IN_LAB makes commands ignore the user's selected context (flota/client/connection/target_selection.py).
    return kept | {"PATH": path, "FLOTA_IN_LAB": "1", "FLOTA_REBOOT_COMMAND": _REBOOT_COMMAND}


def check_tools() -> None:
    """Raise LabError unless this machine and this user can run labs."""
    if os.geteuid() != 0:
        raise LabError("a lab needs root: it makes namespaces, interfaces and mounts")
    for tool in _TOOLS:
        if not any(os.access(f"{directory}/{tool}", os.X_OK) for directory in os.get_exec_path()):
            raise LabError(f"{tool} is not installed (apt-get install iproute2 nftables util-linux)")
    if not cgroups.hierarchies():
        raise LabError(f"no control groups are mounted at {cgroups.ROOT}")


def processes(lab: str | None = None) -> dict[int, tuple[str, str]]:
    """Return (lab, machine) by PID for the machines' init processes, including those that are still booting."""
    pids = (int(entry) for entry in os.listdir("/proc") if entry.isdigit())
    return {pid: names for pid in pids if (names := _machine_of(pid)) and lab in (None, names[0])}


def _machine_of(pid: int) -> tuple[str, str] | None:
    try:
        with open(f"/proc/{pid}/cmdline", "rb", buffering=0) as file:
            words = file.read().split(b"\0")
    except OSError:
        return None
    if len(words) >= 5 and words[1] == b"-m" and words[2] == _MODULE.encode():
        return words[3].decode(errors="replace"), words[4].decode(errors="replace")
    return None


def is_init(pid: int, lab: str, name: str) -> bool:
    """Whether the process is the running init process of this machine."""
    return _machine_of(pid) == (lab, name) and _is_first(pid)


def find(lab: str) -> dict[str, int]:
    """Return the host PID of each running machine's init process, by machine name."""
    return {name: pid for pid, (_, name) in processes(lab).items() if _is_first(pid)}


def _is_first(pid: int) -> bool:
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("State:") and "Z" in line:
                return False
            if line.startswith("NSpid:"):
                ids = line.split()[1:]
                return len(ids) > 1 and ids[-1] == "1"
    return False


def kill(lab: str, names: Collection[str] | None = None) -> None:
    """Kill the named machines (None: all, including those still booting) and wait until their processes are gone.

    Raises LabError if a process cannot be killed.
    """
    handles: list[tuple[str, int]] = []
    try:
        for pid, (_, name) in processes(lab).items():
            if names is None or name in names:
                with suppress(ProcessLookupError):
                    handles.append((name, linux_calls.pidfd_open(pid)))
                    # The PID may have been reused in the meantime.
                    if (current := _machine_of(pid)) is None or current[0] != lab:
                        os.close(handles.pop()[1])
        for _, handle in handles:
            with suppress(ProcessLookupError):
                linux_calls.pidfd_send_signal(handle, signal.SIGKILL)
        deadline = time.monotonic() + _LIMIT_SECONDS
        for name, handle in handles:
            # PID 1 exits only after all other processes in its namespace.
            while not select.select([handle], [], [], _THAW_SECONDS)[0]:
                if time.monotonic() > deadline:
                    raise LabError(f"something on {name} cannot be killed (ps shows it in state D)")
                cgroups.thaw(layout.cgroup(lab, name))
    finally:
        for _, handle in handles:
            os.close(handle)


def entering(pid: int, argv: Sequence[str]) -> list[str]:
    """Return the command line that runs `argv` in the current directory on the machine whose init is `pid`."""
    namespaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup")
    return ["nsenter", f"--target={pid}", *namespaces, f"--wdns={os.getcwd()}", "--", *argv]
