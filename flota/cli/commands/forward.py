"""`flota forward`."""

from __future__ import annotations

import re

import click

from flota.cli import completion
from flota.cli.failures import BadFlag
from flota.cli.groups import Command
from flota.cli.session import Session, talks


@click.command(cls=Command, examples=["flota forward shop_db 15432:5432", "flota forward web.2 8080"])
@click.argument("task", metavar="TASK|SERVICE[.SLOT]", shell_complete=completion.tasks)
@click.argument("ports", metavar="[LOCAL_PORT:]PORT")
@talks
async def forward(session: Session, task: str, ports: str) -> None:
    """Forward a TCP port of 127.0.0.1 to a task on any node, until interrupted.

    The port need not be published. For a service, each connection goes to a task that is ready at that moment. The
    local port 0 means any free one.
    """
    from flota.cli.streams.forwarding import serve

    found = re.fullmatch(r"(?:([0-9]{1,5}):)?([0-9]{1,5})", ports)
    local, port = (int(found[1] or found[2]), int(found[2])) if found else (0, 0)
    if local > 0xFFFF or not 1 <= port <= 0xFFFF:
        raise BadFlag(f"invalid ports {ports!r}: [LOCAL_PORT:]PORT from 1 to 65535 is needed, such as 15432:5432")
    await serve(session, task, local, port)
