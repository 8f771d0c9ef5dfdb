"""Runs commands as root on a machine, through the user's own ssh with its configuration, agent and known hosts.

All commands share one connection (ControlMaster in ssh_config(5)), so the user answers each question once.
LocalMachine runs the same commands on this machine.
"""

import asyncio
import os
import re
import shlex
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from importlib.resources import files
from pathlib import Path

from flota.base.processes import blocking_programs
from flota.client.connection.addresses import DEFAULT_HOST, SSH, parts_of
from flota.client.connection.ssh import SUDO_WITH_PASSWORD, ask_sudo_password, ssh_command, sudo_passwords
from flota.specs.messages.command_lines import shell_words
from flota.terminal.session import warn

# ssh's own exit status, as opposed to the command's.
_SSH_FAILED = 255
# The exit status of a shell for a program that is not installed.
_NOT_FOUND = 127
# How much of a failed command's output is shown.
_MAX_LINES, _MAX_LINE_LENGTH = 4, 1000
_TIMEOUT = 120.0
_POLL_INTERVAL = 0.05
_OPTIONS = (
    # ControlPersist makes the shared connection expire if this command is killed. The timeouts allow for a machine that
    # responds slowly during an installation.
    "ControlMaster=auto", "ControlPersist=600", "ConnectTimeout=20", "ServerAliveInterval=20",
    # Disable forwardings that the user may have configured for interactive sessions.
    "ClearAllForwardings=yes", "ForwardAgent=no",
)  # fmt: skip
# Marks the start of a command's output, because a login script may print anything before it.
_MARK = "flota-output-begins"
_SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class MachineFailed(Exception):
    """A step on a machine failed; the message says why, without the machine's name."""


class _NeedsAnswer(MachineFailed):
    """A failure that may be resolved if ssh or sudo can prompt the user."""


class _CommandFailed(MachineFailed):
    """The remote command has ended with a status other than 0."""

    def __init__(self, reason: str, status: int) -> None:
        super().__init__(reason)
        self.status = status


def _has_mark(output: int) -> bool:
    return _MARK.encode() in os.pread(output, os.fstat(output).st_size, 0)


def _reason(output: str, errors: str) -> str:
    """Condense what a failed command has printed to one line."""
    lines = [line for line in errors.splitlines() if line.strip() and not line.startswith("Warning: ")]
    _, mark, own_output = output.rpartition(f"{_MARK}\n")
    if lines and lines[-1].startswith("flota: "):
        lines = [lines[-1].removeprefix("flota: ")]
    elif not mark or not lines:
        # Without the mark, another program has run instead, such as the one by which cloud images refuse root.
        lines = [*filter(str.strip, own_output.splitlines()), *lines[1 - _MAX_LINES :]]
    return "; ".join("".join(filter(str.isprintable, line.strip()))[:_MAX_LINE_LENGTH] for line in lines[-_MAX_LINES:])


def destination_of(text: str) -> str:
    """Validate [ssh://][USER@]HOST[:PORT] and return it without the scheme. Raises InvalidInput."""
    destination = text.removeprefix(SSH)
    parts_of(destination)
    return destination


class Machine:
    """An SSH connection to one machine. Call `open` first."""

    def __init__(self, destination: str, control_path: Path) -> None:
        self.destination = destination
        # The machine's local address and port of the SSH connection.
        self.address = self.port = ""
        self._options = (*_OPTIONS, f"ControlPath={control_path}")
        self._sudo: tuple[str, ...] = ()
        self._password = b""
        self._warned: set[str] = set()

    def warn(self, text: str) -> None:
        """Print a warning about this machine, once."""
        if text not in self._warned:
            self._warned.add(text)
            warn(f"{self.destination}: {text}")

    async def open(self, interactive: bool) -> None:
        """Connect, and determine how to run commands as root. Raises MachineFailed.

        `interactive`: ssh and sudo may prompt the user.
        """
        who = ("sh", "-c", f'echo {_MARK}; id -u; echo "$SSH_CONNECTION"')
        user, _, connection = (await self._call(who, b"", 600.0, interactive)).partition("\n")
        self.address, self.port = ("".join(connection.split()[number : number + 1]) for number in (2, 3))
        if user == "0":
            return
        self._sudo = ("sudo", "-n", "--")
        try:
            await self.run("true")
        except _CommandFailed as error:
            if error.status == _NOT_FOUND:
                raise MachineFailed(f"the user is not root, and there is no sudo: {error}") from None
            # Implementations of sudo word their errors differently, so any failure may be for want of a password.
            if not interactive and self.destination not in sudo_passwords:
                raise _NeedsAnswer(f"the user is not root, and sudo does not work without asking: {error}") from None
            self._password = sudo_passwords.get(self.destination) or ask_sudo_password(self.destination)
            self._sudo = SUDO_WITH_PASSWORD
            await self.run("true")
            sudo_passwords[self.destination] = self._password

    async def run(self, *argv: str, given: bytes = b"", limit: float = _TIMEOUT) -> str:
        """Run a command as root, with `given` as its input; returns its output. Raises MachineFailed."""
        # Force the local daemon: the machine's root user may have selected another context.
        wrapper = f'export LC_ALL=C FLOTA_HOST={DEFAULT_HOST}; echo {_MARK}; exec "$@"'
        # Do not start sudo through env: that of uutils takes sudo's -S for its own option.
        command = (*self._sudo, "sh", "-c", wrapper, "sh", *argv)
        return await self._call(command, given, limit, interactive=False, password=self._password)

    async def script(self, name: str, *arguments: str, limit: float = _TIMEOUT) -> str:
        """Run one of this package's shell scripts as root, and return its output."""
        text = script_text(name).encode()
        # The braces make the shell read the whole script first, so a broken connection cannot run part of it.
        return await self.run("sh", "-s", "--", *arguments, given=b"{\n%s\n} </dev/null\n" % text, limit=limit)

    def _shell(self, interactive: bool) -> Sequence[str]:
        """Return the command that runs its next argument in a shell on the machine."""
        return ssh_command(self.destination, (*self._options, *(() if interactive else ("BatchMode=yes",))))

    async def _call(
        self, argv: Sequence[str], given: bytes, limit: float, interactive: bool, password: bytes = b""
    ) -> str:
        command = self._shell(interactive)
        # Use files instead of pipes, because the SSH control master may keep its output open.
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            try:
                process = await asyncio.create_subprocess_exec(  # noqa: TID251 - programs.py needs Linux
                    *command, shlex.join(argv), stdin=asyncio.subprocess.PIPE, stdout=out, stderr=err
                )
            except OSError as error:
                raise MachineFailed(f"cannot run {command[0]}: {error.strerror}") from None
            try:
                async with asyncio.timeout(limit):
                    assert process.stdin is not None
                    process.stdin.write(password)
                    # sudo-rs discards input that arrives with the password, so wait until it has started the command.
                    while password and given and process.returncode is None and not _has_mark(out.fileno()):  # noqa: ASYNC110
                        await asyncio.sleep(_POLL_INTERVAL)
                    await process.communicate(given)
            except TimeoutError:
                raise MachineFailed(f"no answer within {limit:.0f} s") from None
            finally:
                if process.returncode is None:
                    with suppress(ProcessLookupError):
                        process.kill()
                    await process.wait()
            out.seek(0)
            err.seek(0)
            printed, errors = out.read().decode(errors="replace"), err.read().decode(errors="replace")
        if process.returncode:
            reason = (errors.strip().splitlines() or [f"exit status {process.returncode}"])[-1].strip()
            if process.returncode == _SSH_FAILED:
                raise self._failure_of_ssh(reason if reason.startswith("ssh") else f"ssh: {reason}", errors)
            raise _CommandFailed(_reason(printed, errors) or f"exit status {process.returncode}", process.returncode)
        for text in re.findall(r"^Warning: (?!Permanently added)(.*)", errors, re.MULTILINE):
            self.warn(text)
        before, mark, after = printed.partition(f"{_MARK}\n")
        if not mark:
            raise MachineFailed(f"it does not run commands for this user: {before.strip()[:200]}")
        return after

    def _failure_of_ssh(self, reason: str, errors: str) -> MachineFailed:
        if "Permission denied" in reason and os.geteuid() == 0 and "SUDO_USER" in os.environ:
            reason += " (with sudo, ssh has root's keys: run flota without sudo, as a member of the group flota)"
        if "Host key verification failed" not in reason:
            return _NeedsAnswer(reason) if "Permission denied" in reason else MachineFailed(reason)
        user, host, port = parts_of(self.destination)
        host = host.strip("[]")
        if "IDENTIFICATION HAS CHANGED" in errors:
            # Prefer ssh's own hint: only ssh knows the known_hosts file and the host behind an alias.
            hint = re.search(r"^ *(ssh-keygen .*-R .*?)\r?$", errors, re.MULTILINE)
            remove = hint[1] if hint else shell_words("ssh-keygen", "-R", f"[{host}]:{port}" if port else host)
            return MachineFailed(f"its host key has changed: if the machine was reinstalled, run {remove}")
        login = shell_words("ssh", *(["-p", str(port)] if port else []), f"{user}@{host}" if user else host, "true")
        return _NeedsAnswer(
            f"its host key is unknown: run {login} at a terminal and confirm the fingerprint, or set "
            "StrictHostKeyChecking accept-new in ~/.ssh/config"
        )

    async def close(self) -> None:
        """End the shared connection, if there is one."""
        with suppress(OSError):
            ssh, *rest = ssh_command(self.destination, self._options)
            await asyncio.to_thread(blocking_programs.run, [ssh, "-O", "exit", *rest], timeout=_TIMEOUT)


def script_text(name: str) -> str:
    """Return one of this package's shell scripts."""
    return (files(__package__) / name).read_text(encoding="utf-8")


class LocalMachine(Machine):
    """This machine, with a local shell in place of ssh."""

    def __init__(self) -> None:
        super().__init__("localhost", Path(os.devnull))

    def _shell(self, interactive: bool) -> Sequence[str]:
        # The user's PATH may lead to another flota. `exit` keeps the shell from replacing itself with sudo, which this
        # user could not kill at a timeout.
        return "/bin/sh", "-c", f'export PATH={_SYSTEM_PATH}; eval "$0"; exit'

    async def close(self) -> None:
        """There is no connection to end."""


@asynccontextmanager
async def connected(
    destinations: Sequence[str], may_ask: bool = True
) -> AsyncIterator[tuple[list[Machine], list[str]]]:
    """Yield the machines that could be connected to, and an error line for each of the others.

    All are first tried in parallel without prompts. On a terminal, those that need a prompt are then retried one at a
    time, unless another machine has failed permanently.
    """
    # Use /tmp: a socket path is limited to 104 bytes, and TMPDIR on macOS takes up half of them.
    with tempfile.TemporaryDirectory(prefix="flota-", dir="/tmp") as folder:
        machines = [Machine(destination, Path(folder, str(n))) for n, destination in enumerate(destinations)]

        async def failure(machine: Machine, interactive: bool) -> MachineFailed | None:
            try:
                await machine.open(interactive)
            except MachineFailed as error:
                return error
            return None

        try:
            failures = list(await asyncio.gather(*(failure(machine, False) for machine in machines)))
            may_ask = may_ask and sys.stdin.isatty() and all(isinstance(one, _NeedsAnswer | None) for one in failures)
            for number, machine in enumerate(machines):
                if may_ask and failures[number]:
                    failures[number] = await failure(machine, True)
                    may_ask = failures[number] is None
            pairs = list(zip(machines, failures, strict=True))
            yield [one for one, why in pairs if not why], [f"{one.destination}: {why}" for one, why in pairs if why]
        finally:
            await asyncio.gather(*(machine.close() for machine in machines))
