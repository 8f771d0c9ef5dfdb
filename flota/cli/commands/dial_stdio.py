"""`flota dial-stdio`: the manager's end of a connection over SSH (flota/client/ssh.py)."""

from __future__ import annotations

import os
import socket
import threading
import time
from contextlib import suppress

import click

from flota.cli.failures import CommandFailed
from flota.cli.groups import Command
from flota.client.addresses import DEFAULT_HOST, GREETING, socket_path
from flota.rpc import direct
from flota.rpc.wire import values_of

_CHUNK = 1 << 18
# The number of InfoResponse.cluster_id. Importing the messages would slow every command over SSH.
_CLUSTER_ID = 3
# Seconds for the daemon's answer.
_PATIENCE = 20.0
# Seconds by which a manager without a leader is late, so that the client takes one that has a leader.
_HANDICAP = 3.0
_SILENT = "its daemon does not answer"


@click.command("dial-stdio", cls=Command, hidden=True)
@click.option("--manager", is_flag=True, help="Fail unless this machine is a running manager.")
@click.pass_context
def dial_stdio(ctx: click.Context, manager: bool) -> None:
    """Join standard input and output to the socket of this machine's daemon, whichever context is in use."""
    path = socket_path(ctx.find_root().obj.host or os.environ.get("FLOTA_HOST") or DEFAULT_HOST)
    with _connected(path, _SILENT) as daemon:
        if manager:
            _connected(os.path.join(os.path.dirname(path), "manager.sock"), "it is not a running manager").close()
            _wait_unless_led(path)
        greeting = GREETING + _swarm_of(path) + b"\n"
        with open(1, "wb", closefd=False) as output:
            output.write(greeting)
            output.flush()
            threading.Thread(target=_send_input, args=(daemon,), daemon=True).start()
            with suppress(ConnectionResetError):
                while data := daemon.recv(_CHUNK):
                    output.write(data)
                    output.flush()


def _swarm_of(path: str) -> bytes:
    if (info := direct.read(path, "/flota.v1.Local/Info", b"", _PATIENCE)) is None:
        raise CommandFailed(f"{_SILENT} ({path})")
    return b"".join(values_of(info, _CLUSTER_ID))


def _wait_unless_led(path: str) -> None:
    end = time.monotonic() + _HANDICAP
    # A direct read gives up on a stale answer.
    if direct.read(path, "/flota.v1.Control/GetCluster", b"", _HANDICAP) is None:
        time.sleep(max(0.0, end - time.monotonic()))


def _connected(path: str, otherwise: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(path)
    except OSError as error:
        connection.close()
        raise CommandFailed(f"{otherwise} ({path}: {error.strerror})") from None
    return connection


def _send_input(daemon: socket.socket) -> None:
    with suppress(OSError):
        try:
            while data := os.read(0, _CHUNK):
                daemon.sendall(data)
        finally:
            daemon.shutdown(socket.SHUT_RDWR)
