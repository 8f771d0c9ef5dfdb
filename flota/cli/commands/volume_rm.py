"""`flota volume rm` and `prune`, for this node and others."""

import click
lazy import grpc

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import filter_option, force_option
from flota.cli.batch import remove_each
from flota.cli.groups import Command
from flota.cli.volumes.options import node_option
from flota.client import lookup
from flota.client.session import failure_of
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag, fail_with
from flota.terminal.output.screen import echo
from flota.terminal.output.sizes import listed_size
from flota.terminal.questions import confirmed
from flota.terminal.session import Session, with_session
lazy from flota.cli.volumes import actions as volumes
lazy from flota.v1.local_pb2 import PruneVolumesRequest


@click.command(cls=Command, examples=["flota volume rm data", "flota volume rm --node w2 data"])
@click.option("-f", "--force", is_flag=True, help="Do not fail if the volume does not exist.")
@node_option()
@click.argument("names", nargs=-1, required=True, metavar="VOLUME...", shell_complete=completion.volumes)
@with_session
async def rm(session: Session, names: tuple[str, ...], force: bool, node: str) -> None:
    """Remove volumes and their data.

    Without --node, removes this node's volume. If this node has none and exactly one other node does, removes that one.
    """

    async def remove(name: str) -> None:
        await volumes.remove(session, node, name, force)

    await remove_each(session, names, remove)


@click.command(
    cls=Command,
    examples=[
        "flota volume prune",
        "flota volume prune --all --force --filter label=scratch",
        "flota volume prune --all-nodes",
    ],
)
@click.option("-a", "--all", "everything", is_flag=True, help="Include named volumes.")
@click.option("--all-nodes", is_flag=True, help="Include all nodes.")
@filter_option("label", short=False)
@force_option
@node_option()
@with_session
async def prune(
    session: Session, filters: tuple[str, ...], force: bool, node: str, all_nodes: bool, everything: bool
) -> None:
    """Remove unused volumes and their data, on this node or those given by --node and --all-nodes.

    Without --all, removes only anonymous volumes, whose names were generated. A later or diverged state of a volume is
    kept, and named on stderr.
    """
    if node and all_nodes:
        raise BadFlag("--node and --all-nodes exclude each other")
    request = PruneVolumesRequest(labels=Filters(filters, ("label",)).label_map("label"), all=everything)
    if not (node or all_nodes):
        session.require_one_node("say which with --node or --all-nodes")
    where = "every node" if all_nodes else f"node {node}" if node else "this node"
    kind = "volumes" if everything else "anonymous volumes"
    if not confirmed(f"This will remove all {kind} on {where} that nothing uses.", force):
        return
    if all_nodes:
        targets = list(dict.fromkeys(one.node_id for one in await volumes.of_all_nodes(session)))
    else:
        targets = [(await lookup.node(session, node)).id if node else ""]
    reclaimed, failures = 0, []
    for target in targets:
        try:
            answer = await volumes.prune(session, target, request)
        except grpc.aio.AioRpcError as error:
            # Continue with the other nodes.
            failures.append(failure_of(error, session.host).lines)
            continue
        for name in answer.names:
            echo(name)
        place = f" --node {shell_words(node or target)}" if target else ""
        for name, why in sorted(answer.kept.items()):
            echo(f"flota: kept {name}: {why}; to delete it: flota volume rm{place} {shell_words(name)}", err=True)
        reclaimed += answer.reclaimed_bytes
    echo(f"Total reclaimed space: {listed_size(reclaimed)}")
    fail_with(failures)
