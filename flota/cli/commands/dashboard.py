"""`flota dashboard`."""

from __future__ import annotations

import click

from flota.cli.groups import Command
from flota.cli.session import Session, talks


@click.command(
    "dashboard",
    cls=Command,
    examples=["flota dashboard", "flota dashboard --port 8640 --no-browser"],
)
@click.option("--port", type=click.IntRange(0, 65535), default=0, help="Port on 127.0.0.1 (default: any free one).")
@click.option("--no-browser", is_flag=True, help="Only print the link.")
@talks
async def dashboard(session: Session, port: int, no_browser: bool) -> None:
    """Serve a web page that shows and manages the cluster, until Ctrl-C.

    It is reachable only from this machine, and only with the one-time link that the command prints. Press Enter for a
    new link.
    """
    from flota.base.logging import configure
    from flota.dashboard.opening import links
    from flota.dashboard.serving import serve

    configure("dashboard")
    await serve(session, port, links(no_browser))
