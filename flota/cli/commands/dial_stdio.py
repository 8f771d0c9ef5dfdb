"""`flota dial-stdio`: the manager's end of a connection over SSH (flota/client/connection/ssh.py)."""

import os
import select
import socket
import threading
from contextlib import suppress

import click

from flota.cli.groups import Command
from flota.client.connection.addresses import BEAT, BEAT_SECONDS, DEFAULT_HOST, GREETING, WITHOUT_LEADER, socket_path
from flota.rpc import blocking_read, liveness
from flota.rpc.wire import values_of
from flota.terminal.failures import CommandFailed

_CHUNK = 1 << 18
# The field number of InfoResponse.cluster_id. Importing the messages would slow every command over SSH.
_CLUSTER_ID = 3
# Timeout in seconds for the daemon's response.
_TIMEOUT = 20.0
# Timeout in seconds for a read through the leader.
_ELECTION = 3.0
# Seconds without a response after which the daemon or manager counts as hung. Users' TLS connections use the same
# timeout.
_HANGING = 15.0
_UNREACHABLE = "its daemon does not answer"


@click.command("dial-stdio", cls=Command, streams=True, hidden=True)
@click.option("--manager", is_flag=True, help="Only while this machine is a running manager.")
@click.pass_context
def dial_stdio(ctx: click.Context, manager: bool) -> None:
    """Connect standard input and output to the socket of this machine's daemon, regardless of the context."""
    path = socket_path(ctx.find_root().obj.host or os.environ.get("FLOTA_HOST") or DEFAULT_HOST)
    with _connected(path, _UNREACHABLE) as daemon:
        stopped = threading.Event()
        if manager:
            # Disconnect when the manager or the daemon stops, so that the client fails over to another manager.
            managers_path = os.path.join(os.path.dirname(path), "manager.sock")
            for watched in (_connected(managers_path, "it is not a running manager"), _connected(path, _UNREACHABLE)):
                threading.Thread(target=_watch, args=(watched, daemon, stopped), daemon=True).start()
        greeting = GREETING + _swarm_of(path) + (WITHOUT_LEADER if manager and not _has_leader(path) else b"")
        with suppress(ConnectionError), open(1, "wb", closefd=False) as output:
            output.write(greeting + b"\n")
            output.flush()
            threading.Thread(target=_send_input, args=(daemon, stopped), daemon=True).start()
            os.write(2, BEAT)
            while data := _receive(daemon):
                output.write(data)
                output.flush()


def _watch(watched: socket.socket, daemon: socket.socket, stopped: threading.Event) -> None:
    try:
        liveness.until_gone(watched, _HANGING)
    except TimeoutError:
        with suppress(OSError):
            daemon.shutdown(socket.SHUT_RDWR)
    # Keep reading: responses may still be in flight, such as the response to this manager's own demotion.
    stopped.set()


def _receive(daemon: socket.socket) -> bytes:
    while not select.select([daemon], [], [], BEAT_SECONDS)[0]:
        # Heartbeats let the client detect a dead machine, and let sshd detect a dead client.
        os.write(2, BEAT)
    return daemon.recv(_CHUNK)


def _swarm_of(path: str) -> bytes:
    if (info := blocking_read.read(path, "/flota.v1.Local/Info", b"", _TIMEOUT)) is None:
        raise CommandFailed(f"{_UNREACHABLE} ({path})")
    return b"".join(values_of(info, _CLUSTER_ID))


def _has_leader(path: str) -> bool:
    # `blocking_read.read` returns None for a stale response, so a result proves that there is a leader.
    return blocking_read.read(path, "/flota.v1.Control/GetCluster", b"", _ELECTION) is not None


def _connected(path: str, otherwise: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(path)
    except OSError as error:
        connection.close()
        raise CommandFailed(f"{otherwise} ({path}: {error.strerror})") from None
    return connection


def _send_input(daemon: socket.socket, stopped: threading.Event) -> None:
    with suppress(OSError):
        try:
            while (data := os.read(0, _CHUNK)) and not stopped.is_set():
                daemon.sendall(data)
        finally:
            daemon.shutdown(socket.SHUT_RDWR)
