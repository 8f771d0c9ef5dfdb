"""`flota forward`."""

import re
from ipaddress import IPv4Address, IPv6Address, ip_address

import click

from flota.cli import completion
from flota.cli.groups import Command
from flota.terminal.failures import BadFlag
from flota.terminal.session import Session, with_session
lazy from flota.cli.streams.forwarding import serve


@click.command(
    cls=Command,
    streams=True,
    examples=[
        "flota forward shop_db 15432:5432",
        "flota forward web.2 8080 9090 :443",
        "flota forward --address 127.0.0.1 --address ::1 web 8080:80",
    ],
)
@click.option(
    "--address",
    "addresses",
    multiple=True,
    metavar="ADDRESS",
    help="Local IPv4 or IPv6 address to listen on (127.0.0.1).",
)
@click.argument("task", metavar="TASK|SERVICE[.SLOT]", shell_complete=completion.tasks)
@click.argument("ports", nargs=-1, required=True, metavar="[LOCAL_PORT:]PORT...")
@with_session
async def forward(session: Session, task: str, ports: tuple[str, ...], addresses: tuple[str, ...]) -> None:
    """Forward local TCP ports to a task on any node, until interrupted.

    The ports need not be published. For a service, each connection goes to a task that is ready at that moment. A local
    port that is 0 or empty means any free one.
    """
    local = dict.fromkeys(_address(one) for text in addresses or ("localhost",) for one in text.split(","))
    await serve(session, task, list(local), [_ports(one) for one in ports])


def _address(text: str) -> IPv4Address | IPv6Address:
    try:
        return ip_address("127.0.0.1" if text == "localhost" else text.strip("[]"))
    except ValueError:
        raise BadFlag(f"invalid --address {text!r}: an IP address of this machine is needed") from None


def _ports(text: str) -> tuple[int, int]:
    """The local port and the task's."""
    found = re.fullmatch(r"(?:([0-9]{0,5}):)?([0-9]{1,5})", text)
    local, port = (int(text.partition(":")[0] or 0), int(found[2])) if found else (0, 0)
    if local > 0xFFFF or not 1 <= port <= 0xFFFF:
        raise BadFlag(f"invalid ports {text!r}: [LOCAL_PORT:]PORT from 1 to 65535 is needed, such as 15432:5432")
    return local, port
