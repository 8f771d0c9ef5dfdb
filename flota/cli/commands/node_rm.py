"""`flota node rm`."""

import click

from flota.cli import completion
from flota.cli.batch import remove_each
from flota.cli.groups import Command
from flota.client import lookup
from flota.client.errors import Missing
from flota.client.nodes import remove as remove_node
from flota.terminal.failures import BadFlag
from flota.terminal.session import Session, with_session
lazy from flota.admin.provisioning import removing
lazy from flota.v1.control_pb2 import ListNodesRequest


@click.command(cls=Command, examples=["flota node rm w3", "flota node rm --force w3", "flota node rm --uninstall w3"])
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Remove the node even if it is up, or with --uninstall if a service, volume, image or container needs it.",
)
@click.option(
    "--uninstall",
    is_flag=True,
    help="First drain the node, have it leave, and remove flota from the machine, over SSH.",
)
@click.option(
    "--ssh",
    "destination",
    metavar="[USER@]HOST[:PORT]",
    default="",
    help="With --uninstall: SSH destination (default: the one used by node add, else root at the node's address).",
)
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=completion.nodes)
@with_session
async def rm(session: Session, nodes: tuple[str, ...], force: bool, uninstall: bool, destination: str) -> None:
    """Remove nodes that are down. The swarm then rejects their certificates.

    With --uninstall the node may be up: its tasks and volumes move to other nodes, and flota's package, images and
    state are removed from the machine. The data of named volumes is never deleted.
    """
    if destination and (not uninstall or len(nodes) > 1):
        raise BadFlag("--ssh goes with --uninstall and one node only")

    async def remove(wanted: str) -> None:
        if uninstall:
            await removing.uninstall(session, wanted, destination, force)
            return
        try:
            found = await lookup.node(session, wanted)
        except Missing:
            # If the machine has rejoined as a new node, the old node is already gone. Scripts still remove it, so
            # succeed.
            others = (await session.control.ListNodes(ListNodesRequest())).nodes
            if wanted and any(node.replaced_node_id == wanted for node in others):
                return
            raise
        await remove_node(session, found.id, force)

    await remove_each(session, nodes, remove)
