"""Runs wg(8), and wireguard-go where the kernel has no WireGuard. Blocking: call it on the overlay's kernel thread."""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import structlog

from flota.base.processes import blocking_programs
from flota.base.processes.memory_budgets import TUNNELS, within
from flota.overlay.errors import KernelRefused
from flota.overlay.wireguard.wireguard_go import enlarge_buffers, steer

_log = structlog.get_logger("overlay")

KERNEL, PROGRAM = "kernel", "wireguard-go"
_SOCKETS = Path("/var/run/wireguard")
# wg gets keys through a pipe, because Ubuntu's AppArmor profile lets it open files only in /etc/wireguard.
STDIN = "/dev/stdin"
# The timeout in seconds for commands that normally take milliseconds.
_LIMIT = 20


class Programs:
    """The wireguard-go processes that this worker has started, by their devices. Their logs are in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._has_warned = False

    def start(self, name: str) -> None:
        """Start wireguard-go for a device. The process outlives the worker. Raises KernelRefused."""
        file, log_file = _control_socket(name), self._directory / f"{name}.log"
        # Pass it a listening control socket, as its own daemon mode does, so that requests queue until it is ready.
        with _listening(file) as listener, open(log_file, "wb") as out:
            self._processes[name] = subprocess.Popen(
                within(TUNNELS, [PROGRAM, "--foreground", name]), stdin=subprocess.DEVNULL, stdout=out, stderr=out,
                start_new_session=True, pass_fds=[listener.fileno()],
                env={**os.environ, "LOG_LEVEL": "error", "WG_UAPI_FD": str(listener.fileno())},
            )  # fmt: skip
        if not _answers(name):
            self.end(name)
            words = log_file.read_text(errors="replace").strip().splitlines()
            raise KernelRefused(f"{PROGRAM} {name}", 0, words[-1] if words else "it does not answer")

    def end(self, name: str) -> None:
        """Stop a device's wireguard-go, even a previous worker's: wireguard-go exits when its socket is removed."""
        with suppress(OSError):
            _control_socket(name).unlink()
        if (process := self._processes.pop(name, None)) is not None:
            process.terminate()
            process.wait()

    def steer(self, name: str) -> None:
        """Spread decrypted packets over all CPUs. The device must be in the calling thread's namespace."""
        try:
            if name in self._processes:
                steer(name)
        except OSError as error:
            _log.warning("a WireGuard device has no receive packet steering", device=name, reason=str(error))

    def enlarge_buffers(self) -> None:
        """Enlarge each process's socket buffers. A process opens its sockets shortly after its device comes up."""
        for process in self._processes.values():
            try:
                enlarge_buffers(process.pid)
            except OSError as error:
                if not self._has_warned:
                    _log.warning(
                        f"{PROGRAM} keeps its default buffers and may drop packets under load", reason=str(error)
                    )
                self._has_warned = True


def run(command: list[str], input: str = "") -> str:
    """Run a command and return its output. Raises KernelRefused."""
    try:
        done = blocking_programs.run(command, input=input, timeout=_LIMIT)
    except OSError as error:
        raise KernelRefused(command[0], 0, str(error)) from None
    if done.code:
        raise KernelRefused(" ".join(command[:3]), 0, done.errors or done.last_error)
    return done.output


@contextmanager
def _listening(file: Path) -> Iterator[socket.socket]:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(os.fspath(file))
        # Anyone who can connect can read the private key.
        file.chmod(0o600)
        listener.listen()
        yield listener


def ask_program(name: str) -> str:
    """Return the state of a device of wireguard-go. Waits until the program answers or exits.

    Raises FileNotFoundError if wireguard-go has no such device, and otherwise KernelRefused or OSError.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as control:
        control.settimeout(_LIMIT)
        control.connect(os.fspath(_control_socket(name)))
        control.sendall(b"get=1\n\n")
        control.shutdown(socket.SHUT_WR)
        answer = b"".join(iter(lambda: control.recv(65536), b"")).decode()
    if not answer.endswith("errno=0\n\n"):
        raise KernelRefused(f"{PROGRAM} {name}", 0, "it does not answer")
    return answer


def _answers(name: str) -> bool:
    try:
        return bool(ask_program(name))
    except KernelRefused, OSError:
        return False


def _control_socket(name: str) -> Path:
    return _SOCKETS / f"{name}.sock"


def write_secret(file: Path, text: str) -> None:
    """Write a file that only its owner can read."""
    scratch = file.with_name(f"{file.name}.new")
    scratch.unlink(missing_ok=True)
    descriptor = os.open(scratch, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with open(descriptor, "w") as stream:
        stream.write(text)
    scratch.replace(file)
