"""Prints login links on the terminal. The first link opens in a browser, if any; pressing Enter prints a new link."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable

import click

from flota.client.users.browser import open_in_browser
from flota.dashboard.access.access import Visitors


def links(no_browser: bool) -> Callable[[str, Visitors], Awaitable[None]]:
    """Return the `ready` callback for `serve`. The callback prints login links until it is cancelled."""

    async def tell(address: str, visitors: Visitors) -> None:
        asked = asyncio.Event()
        terminal = sys.stdin.isatty()
        if terminal:
            asyncio.get_running_loop().add_reader(sys.stdin.fileno(), _read_line, asked)
        link = f"{address}/enter/{visitors.new_link()}"
        click.echo(f"The dashboard is at {link}")
        if terminal:
            click.echo("Press Enter for a link for another browser, or Ctrl-C to stop.")
        sys.stdout.flush()
        if not no_browser:
            open_in_browser(link)
        while True:
            await asked.wait()
            asked.clear()
            click.echo(f"{address}/enter/{visitors.new_link()}")

    return tell


def _read_line(asked: asyncio.Event) -> None:
    if os.read(sys.stdin.fileno(), 4096):
        asked.set()
    else:
        # The terminal is closed: no more links are needed.
        asyncio.get_running_loop().remove_reader(sys.stdin.fileno())
