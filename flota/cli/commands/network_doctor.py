"""`flota network doctor`."""

import click

from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.terminal.session import Session, with_session
lazy from flota.admin.doctor.network_checks import of_all_nodes
lazy from flota.admin.doctor.report import report


@click.command(cls=Command, examples=["flota network doctor", "flota lab exec m1 -- flota network doctor"])
@data_format_option
@with_session
async def doctor(session: Session, form: str | None) -> None:
    """Check networks for problems from every node. Run it on a manager.

    Every node checks every other one: connectivity (replies, packet size, rejected UDP ports), full-size packets over a
    plain and an encrypted test network, published ports, WireGuard tunnels, traffic between tasks on each network, DNS
    answers and clocks. Also reports subnets that overlap a node's, and networks that are running out of addresses.
    Changes no service or network. The exit status is 1 if a check fails.
    """
    report(await of_all_nodes(session), form)
