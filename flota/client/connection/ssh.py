"""Connects to a manager's socket through the user's own `ssh`, with its configuration and agent.

On the manager, `flota dial-stdio` connects its standard input and output to the daemon's socket. Locally, a private
socket acts as a proxy: each connection to it starts one `ssh` to the first manager that responds.

Each machine reports its swarm ID, because a machine keeps its name and host key when it moves to another swarm.
"""

import asyncio
import os
import shlex
import signal
import sys
from asyncio.subprocess import PIPE, Process, SubprocessStreamProtocol
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
lazy import getpass

from flota.client.connection import private_socket
from flota.client.connection.addresses import BEAT, BEAT_SECONDS, GREETING, WITHOUT_LEADER, parts_of
from flota.client.errors import Unavailable

# Only root may use the daemon's socket. The scripts run with `sh -c`, because the user may have any login shell.
# Implementations of sudo word their errors differently, so the first script tests whether sudo is what has failed.
_SUDO_FAILED, _SUDO_WORKS = "flota-sudo-failed", "flota-sudo-works"
_SCRIPT = (
    '[ "$(id -u)" != 0 ] || exec flota dial-stdio "$@"; sudo -n flota dial-stdio "$@" || '
    f"(! command -v sudo || sudo -n true || sudo -n flota dial-stdio --help) >/dev/null 2>&1 || echo {_SUDO_FAILED}"
)
# Reads the password from the first line of its input, even if sudo remembers an earlier one.
SUDO_WITH_PASSWORD = ("sudo", "-k", "-S", "-p", "", "--")
_PASSWORD_SCRIPT = f'exec {shlex.join(SUDO_WITH_PASSWORD)} flota dial-stdio "$@"'
# The passwords that sudo has accepted during this process, each with its line break, by machine.
sudo_passwords: dict[str, bytes] = {}
# A manager that loses power is noticed within about ten seconds.
_OPTIONS = ("ConnectTimeout=10", "ServerAliveInterval=3", "ServerAliveCountMax=3")
# Override the user's configuration so that ssh runs flota's command in the foreground and forwards standard input.
# OpenSSH before 8.7 lacks the last three options. IgnoreUnknown is *, because naming the three would replace the user's
# own IgnoreUnknown list.
_AS_A_PIPE = (
    "IgnoreUnknown=*",
    "RemoteCommand=none",
    "SessionType=default",
    "StdinNull=no",
    "ForkAfterAuthentication=no",
)
# Seconds after which the next manager is tried in parallel.
_HEAD_START = 0.7
# If the manager that responded has no leader, wait this many seconds for a manager that has one.
_HANDICAP = 3.0
# A ControlMaster connection opened by the user ignores _OPTIONS, so flota enforces its own timeouts. A connection is
# closed after _MISSED_BEATS missed heartbeats. The greeting from `dial-stdio` must arrive within _LOGIN seconds, or
# within _ASKING_LOGIN seconds if ssh may prompt for a password.
_MISSED_BEATS = 8
_LOGIN, _ASKING_LOGIN = 25.0, 120.0
# The errors that ssh prints in batch mode where it would otherwise prompt the user.
_WOULD_ASK = ("Permission denied", "Host key verification failed")
_CHUNK = 1 << 18


def ssh_command(machine: str, options: Sequence[str] = ()) -> list[str]:
    """Return the `ssh` command for [USER@]HOST[:PORT], without a terminal or a remote command. Raises InvalidInput."""
    user, host, port = parts_of(machine)
    command = ["ssh", "-T", *(word for option in (*options, *_OPTIONS, *_AS_A_PIPE) for word in ("-o", option))]
    return [*command, *(["-l", user] if user else []), *(["-p", str(port)] if port else []), "--", host.strip("[]")]


def ask_sudo_password(machine: str) -> bytes:
    """Prompt on the terminal. This blocks, so that Ctrl-C reaches the prompt."""
    return getpass.getpass(f"{machine}: password for sudo: ").encode() + b"\n"


class _Link:
    """One `ssh` process."""

    @classmethod
    async def start(cls, machine: str, command: Sequence[str]) -> _Link:
        """Start ssh. Raises OSError. asyncio.create_subprocess_exec would hide the transport, which `close` needs."""
        loop = asyncio.get_running_loop()
        transport, protocol = await loop.subprocess_exec(
            lambda: SubprocessStreamProtocol(_CHUNK, loop), *command, stdin=PIPE, stdout=PIPE, stderr=PIPE
        )
        return cls(machine, Process(transport, protocol, loop), transport)

    def __init__(self, machine: str, process: Process, transport: asyncio.SubprocessTransport) -> None:
        assert process.stdout is not None
        assert process.stdin is not None
        self.machine, self.reader, self.writer = machine, process.stdout, process.stdin
        self.swarm = ""
        self.is_led = True
        # Missed heartbeats. None until the first heartbeat, because a login script may discard standard error.
        self._missed: int | None = None
        self._process, self._transport = process, transport
        self._last_line = ""
        self._errors = asyncio.create_task(self._read_errors())

    async def _read_errors(self) -> None:
        assert self._process.stderr is not None
        while data := await self._process.stderr.read(_CHUNK):
            if BEAT in data:
                self._missed = 0
            text = data.replace(BEAT, b"").decode(errors="replace")
            self._last_line = text.strip().rpartition("\n")[2] or self._last_line

    def on_data(self) -> None:
        """Count received data as a heartbeat."""
        if self._missed is not None:
            self._missed = 0

    async def until_unreachable(self) -> None:
        """Return once too many heartbeats are missed.

        Counts checks instead of elapsed time, so that a pause of this process does not look like a lost connection.
        """
        while self._missed is None or self._missed < _MISSED_BEATS:
            await asyncio.sleep(BEAT_SECONDS)
            if self._missed is not None:
                self._missed += 1

    async def why_ended(self, output: str = "") -> str:
        """`output` is what the machine has printed instead of the greeting."""
        # With ControlPersist another process keeps standard error open.
        await asyncio.wait([self._errors], timeout=0.5)
        return (
            self._last_line.removeprefix("flota: ")
            or output.strip().rpartition("\n")[2]
            or "ssh ended without an answer"
        )

    async def close(self) -> None:
        """Stop the ssh process, even if this coroutine is cancelled."""
        ending = asyncio.create_task(self._end())
        try:
            await asyncio.shield(ending)
        finally:
            await ending

    async def _end(self) -> None:
        self.writer.close()
        # Use os.kill: `terminate` and the transport's `close` poll the process, and may reap it before asyncio's child
        # watcher does. The watcher would then complain on standard error.
        if self._process.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, signal.SIGTERM)
        # asyncio reports the exit only once the pipes are closed, and with ControlPersist another process holds them.
        for number in (1, 2):
            if (pipe := self._transport.get_pipe_transport(number)) is not None:
                pipe.close()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._process.wait()
        finally:
            self._errors.cancel()
            self._transport.close()


class Tunnel:
    """A local socket forwarded to a manager over SSH. Call `open`, use `socket`, then call `close`.

    `machine` is the manager that responded last.
    """

    def __init__(self, machines: Sequence[str], may_ask: bool = True, swarm: str = "") -> None:
        """`may_ask` lets ssh prompt on the terminal for a password or about a host key.

        `swarm` is the expected swarm ID; machines in other swarms are refused. If `swarm` is empty, the ID is taken
        from the first machine to respond.
        """
        self.swarm = swarm
        self._machines = list(machines)
        self._may_ask = may_ask
        # The machines on which sudo does not work without a password.
        self._sudo_failed: set[str] = set()
        self.socket = self.machine = ""
        self._listening = ExitStack()
        self._unused: _Link | None = None
        self._server: asyncio.Server | None = None
        self._relays: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """Connect to a manager and start listening. Raises Unavailable, with each manager's error."""
        self._unused = await self._dial(self._may_ask)
        listener, self.socket = private_socket.listen(self._listening)
        self._server = await asyncio.start_unix_server(self._accept, sock=listener)

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for relay in self._relays:
            relay.cancel()
        await asyncio.gather(*self._relays, return_exceptions=True)
        if self._unused is not None:
            await self._unused.close()
        self._listening.close()

    async def prepare_another(self) -> bool:
        """Connect to a manager that has a leader, for use by the next connection. Return whether one was found."""
        try:
            link = await self._dial(may_ask=False)
        except Unavailable:
            return False
        spare: _Link | None = link
        if link.is_led:
            spare, self._unused = self._unused, link
        if spare is not None:
            await spare.close()
        return link.is_led

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relay = asyncio.create_task(self._relay(reader, writer))
        self._relays.add(relay)
        relay.add_done_callback(self._relays.discard)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link, self._unused = self._unused, None
        copies: list[asyncio.Task[None]] = []
        try:
            link = link or await self._dial(may_ask=False)
            both = _copy(reader, link.writer), _copy(link.reader, writer, link.on_data)
            copies += map(asyncio.create_task, (*both, link.until_unreachable()))
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        except Unavailable:
            # gRPC notices the closed connection, fails its calls, and reconnects.
            pass
        finally:
            writer.close()
            for copy in copies:
                copy.cancel()
            # Close the link first, because this task may be cancelled at any await.
            if link is not None:
                await link.close()
            await asyncio.gather(*copies, return_exceptions=True)

    async def _dial(self, may_ask: bool) -> _Link:
        reasons: dict[str, str] = {}
        alone = len(self._machines) == 1
        # Parallel ssh processes must not prompt on the same terminal.
        link = await self._race(reasons, batch=not (may_ask and alone))
        if may_ask and sys.stdin is not None and sys.stdin.isatty():
            for machine, reason in list(reasons.items()):
                if link is None and not alone and any(words in reason for words in _WOULD_ASK):
                    link = await self._attempt(machine, reasons, batch=False)
                if link is None and machine in self._sudo_failed and await _unlock_sudo(machine, reasons):
                    link = await self._attempt(machine, reasons, batch=False)
        if link is None:
            summary = "; ".join(f"{machine}: {reasons[machine]}" for machine in self._machines)
            raise Unavailable(f"Cannot connect over SSH to {summary}")
        self.machine, self.swarm = link.machine, self.swarm or link.swarm
        self._machines.sort(key=lambda machine: machine != self.machine)
        return link

    async def _race(self, reasons: dict[str, str], batch: bool) -> _Link | None:
        waiting = list(self._machines)
        attempts: list[asyncio.Task[_Link | None]] = []
        winner: _Link | None = None
        try:
            while not (winner and winner.is_led) and (waiting or not all(one.done() for one in attempts)):
                if waiting:
                    attempts.append(asyncio.create_task(self._attempt(waiting.pop(0), reasons, batch)))
                running = [one for one in attempts if not one.done()]
                limit = _HEAD_START if waiting else _HANDICAP if winner else None
                ended, _ = await asyncio.wait(running, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
                if not ended and not waiting:
                    break
                links = [link for one in attempts if one.done() and (link := one.result())]
                winner = max(links, key=lambda link: link.is_led, default=None)
            return winner
        finally:
            for attempt in attempts:
                attempt.cancel()
            for result in await asyncio.gather(*attempts, return_exceptions=True):
                if isinstance(result, _Link) and result is not winner:
                    await result.close()

    async def _attempt(self, machine: str, reasons: dict[str, str], batch: bool) -> _Link | None:
        # With several machines, each must be a manager. A single machine may be any node.
        password = sudo_passwords.get(machine, b"")
        script = _PASSWORD_SCRIPT if password else _SCRIPT
        remote = shlex.join(["sh", "-c", script, "sh", *(["--manager"] if self._machines[1:] else [])])
        command = ssh_command(machine, ["ClearAllForwardings=yes", *(["BatchMode=yes"] if batch else [])])
        try:
            link = await _Link.start(machine, [*command, remote])
        except OSError as error:
            raise Unavailable(f"cannot run ssh: {error.strerror}: install OpenSSH's client") from None
        link.writer.write(password)
        greeted = False
        try:
            async with asyncio.timeout(_LOGIN if batch else _ASKING_LOGIN):
                await link.reader.readuntil(GREETING)
                line = (await link.reader.readuntil(b"\n")).rstrip(b"\r\n")
            link.swarm = line.removesuffix(WITHOUT_LEADER).decode(errors="replace").strip()
            link.is_led = not line.endswith(WITHOUT_LEADER)
            greeted = not self.swarm or link.swarm in ("", self.swarm)
            if not greeted:
                reasons[machine] = f"it is in another swarm now, {link.swarm}: add a context for that one"
        except asyncio.IncompleteReadError as error:
            output = error.partial.decode(errors="replace")
            reasons[machine] = await link.why_ended(output)
            if _SUDO_FAILED in output:
                self._sudo_failed.add(machine)
        except asyncio.LimitOverrunError:
            reasons[machine] = await link.why_ended()
        except TimeoutError:
            reasons[machine] = "no answer; if ssh shares a connection to it (ControlMaster), end that: ssh -O exit HOST"
        finally:
            if not greeted:
                await link.close()
        return link if greeted else None


async def _unlock_sudo(machine: str, reasons: dict[str, str]) -> bool:
    """Ask for sudo's password, and test it with a closed input: after a wrong one, sudo waits for another."""
    password = ask_sudo_password(machine)
    command = ssh_command(machine, ["ClearAllForwardings=yes"])
    link = await _Link.start(machine, [*command, shlex.join([*SUDO_WITH_PASSWORD, "echo", _SUDO_WORKS])])
    try:
        link.writer.write(password)
        link.writer.write_eof()
        async with asyncio.timeout(_ASKING_LOGIN):
            await link.reader.readuntil(_SUDO_WORKS.encode())
    except asyncio.IncompleteReadError, asyncio.LimitOverrunError, TimeoutError:
        reasons[machine] = await link.why_ended()
        return False
    finally:
        await link.close()
    sudo_passwords[machine] = password
    return True


async def _copy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, on_data: Callable[[], None] = lambda: None
) -> None:
    with suppress(ConnectionError):
        while data := await reader.read(_CHUNK):
            on_data()
            writer.write(data)
            await writer.drain()
