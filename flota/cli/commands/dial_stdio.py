"""`flota dial-stdio`: the manager's end of a connection over SSH (flota/client/ssh.py)."""

from __future__ import annotations

import os
import socket
import threading
from contextlib import suppress

import click

from flota.cli.failures import CommandFailed
from flota.cli.groups import Command
from flota.client.addresses import DEFAULT_HOST, GREETING, socket_path

_CHUNK = 1 << 18


@click.command("dial-stdio", cls=Command, hidden=True)
@click.option("--manager", is_flag=True, help="Fail unless this machine is a running manager.")
@click.pass_context
def dial_stdio(ctx: click.Context, manager: bool) -> None:
    """Join standard input and output to the socket of this machine's daemon, whichever context is in use."""
    path = socket_path(ctx.find_root().obj.host or os.environ.get("FLOTA_HOST") or DEFAULT_HOST)
    with _connected(path, "its daemon does not answer") as daemon:
        if manager:
            _connected(os.path.join(os.path.dirname(path), "manager.sock"), "it is not a running manager").close()
        with open(1, "wb", closefd=False) as output:
            output.write(GREETING)
            output.flush()
            threading.Thread(target=_send_input, args=(daemon,), daemon=True).start()
            with suppress(ConnectionResetError):
                while data := daemon.recv(_CHUNK):
                    output.write(data)
                    output.flush()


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
