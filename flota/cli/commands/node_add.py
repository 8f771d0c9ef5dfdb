"""`flota node add`."""

from pathlib import Path
from typing import Any
lazy import asyncio
lazy import ipaddress

import click

from flota.cli.groups import Command
from flota.terminal.failures import BadFlag
from flota.terminal.session import Session, with_session
lazy from flota.admin.provisioning import adding
lazy from flota.admin.provisioning.adding import Wanted
lazy from flota.admin.provisioning.ssh import destination_of
lazy from flota.admin.upgrade.packages import read_files
lazy from flota.cli.service.scalars import read_flag
lazy from flota.cli.swarm.options import checked_address
lazy from flota.specs.syntax.pairs import key_value


@click.command(
    cls=Command,
    examples=[
        "flota node add --init --manager root@203.0.113.1 root@203.0.113.2 root@203.0.113.3",
        "flota node add --label disk=ssd admin@w1.example.com:2222",
    ],
)
@click.option("--init", is_flag=True, help="Create a swarm on the first machine, and make it the current context.")
@click.option("--manager", is_flag=True, help="Make the machines managers (default: workers).")
@click.option(
    "--package",
    multiple=True,
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Package to install, once for each architecture (default: the swarm's; with --init it is built locally).",
)
@click.option(
    "--advertise-addr",
    metavar="ADDRESS",
    default="",
    help="Address at which other nodes reach the machine; for several machines, an interface's name (default: with "
    "--init an address in an IP version that all machines have, else the one that routes to the managers).",
)
@click.option("--label", multiple=True, metavar="KEY=VALUE", help="Label for the nodes.")
@click.option("--context-name", metavar="NAME", default="", help="With --init: the context's name (the hostname).")
@click.option("--default-addr-pool", multiple=True, metavar="SUBNET", help="With --init: as for swarm init.")
@click.option("--no-encrypt-networks", is_flag=True, help="With --init: send clear text within a private network.")
@click.argument("machines", nargs=-1, required=True, metavar="[USER@]HOST[:PORT]...")
def add(**flags: Any) -> None:
    """Install flota on machines over SSH, and make them nodes of the swarm.

    Uses your ssh with its configuration and agent, and sudo for users other than root. All machines are checked first:
    system, architecture, disk, ports, clock, subnets, hostname. If one fails a check, none is changed. Finally the
    nodes test the network between them; a closed port fails the command, which prints the firewall rules to add. The
    command is safe to repeat: it performs only the missing steps, and does not change the flota version of a node.
    """
    wanted = _wanted(flags)

    async def to_swarm(session: Session) -> None:
        await adding.add(session, wanted)

    if flags["init"]:
        asyncio.run(adding.add(None, wanted))
    else:
        with_session(to_swarm)()


def _wanted(flags: dict[str, Any]) -> Wanted:
    destinations = list(dict.fromkeys(map(destination_of, flags["machines"])))
    if not flags["init"] and (flags["context_name"] or flags["default_addr_pool"] or flags["no_encrypt_networks"]):
        raise BadFlag("--context-name, --default-addr-pool and --no-encrypt-networks go with --init only")
    for pool in flags["default_addr_pool"]:
        try:
            ipaddress.ip_network(pool)
        except ValueError:
            raise BadFlag(f"invalid --default-addr-pool {pool!r}: a network such as 10.20.0.0/16 is needed") from None
    address = checked_address("--advertise-addr", flags["advertise_addr"] or None)
    is_interface = address[:1].isalpha() and address.count(":") < 2
    if address and not is_interface and len(destinations) > 1:
        raise BadFlag(f"invalid --advertise-addr {address} for several machines: an interface's name is needed")
    return Wanted(
        destinations,
        as_managers=flags["manager"],
        files=read_files(flags["package"]),
        advertise_address=address,
        labels=dict(read_flag("label", key_value, text) for text in flags["label"]),
        context_name=flags["context_name"],
        address_pools=flags["default_addr_pool"],
        encrypts=not flags["no_encrypt_networks"],
    )
