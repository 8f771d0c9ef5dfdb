"""`flota node rm`."""

from __future__ import annotations

from collections.abc import Collection

import click

from flota.cli import completion
from flota.cli.batch import remove_each
from flota.cli.failures import BadFlag
from flota.cli.groups import Command
from flota.cli.session import Session, talks
from flota.client import lookup
from flota.client.errors import Missing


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
@talks
async def rm(session: Session, nodes: tuple[str, ...], force: bool, uninstall: bool, destination: str) -> None:
    """Remove nodes that are down. The swarm then rejects their certificates.

    With --uninstall the node may be up: its tasks and volumes move to other nodes, and flota's package, images and
    state are removed from the machine. The data of named volumes is never deleted.
    """
    from flota.v1.control_pb2 import ListNodesRequest, RemoveNodeRequest

    if destination and (not uninstall or len(nodes) > 1):
        raise BadFlag("--ssh goes with --uninstall and one node only")

    async def remove(wanted: str) -> None:
        if uninstall:
            from flota.cli.provisioning import removing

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
        await session.control.RemoveNode(RemoveNodeRequest(node_id=found.id, force=force))
        await warn_of_homes(session, found.id, wanted)

    await remove_each(session, nodes, remove)


async def warn_of_homes(session: Session, node_id: str, name: str, taken_over: Collection[str] = ()) -> None:
    """Warn about the volumes that remain on a removed node."""
    if names := [volume for volume in await _homes_on(session, node_id) if volume not in taken_over]:
        session.warn(f"volume {', '.join(names)} stays on {name}; `flota service ps` shows which tasks wait for it")


async def _homes_on(session: Session, node_id: str) -> list[str]:
    """Return the volumes that are stored on the node. Errors are ignored, because the node's removal has succeeded."""
    import grpc

    from flota.v1.volume_copies_pb2 import ListHomesRequest

    try:
        answer = await session.volume_copies.ListHomes(ListHomesRequest())
    except grpc.aio.AioRpcError:
        return []
    return sorted(home.name for home in answer.homes if home.node_id == node_id)
