"""`flota image prune`."""

import click

from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import filter_option, force_option
from flota.cli.groups import Command
from flota.cli.volumes.options import node_option
from flota.client import lookup
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.output.sizes import listed_size
from flota.terminal.questions import confirmed
from flota.terminal.session import Session, with_session
lazy from flota.cli.arguments.times import moment
lazy from flota.cli.swarm.all_nodes import Answers, ask_all
lazy from flota.v1.disks_pb2 import NodeDiskRequest, PruneNodeImagesRequest
lazy from flota.v1.local_pb2 import PruneBuildCacheRequest, PruneImagesRequest, PruneImagesResponse

_FILTERS = ("until", "label")


@click.command(
    cls=Command,
    examples=["flota image prune", "flota image prune --all --force --filter until=168h"],
)
@click.option("-a", "--all", "everything", is_flag=True, help="Remove all unused images, not just untagged ones.")
@filter_option(*_FILTERS, short=False)
@click.option("--build-cache", is_flag=True, help="Remove the build cache, too.")
@click.option("--all-nodes", is_flag=True, help="Prune on all nodes.")
@force_option
@node_option()
@with_session
async def prune(
    session: Session,
    everything: bool,
    filters: tuple[str, ...],
    build_cache: bool,
    all_nodes: bool,
    force: bool,
    node: str,
) -> None:
    """Remove images that no task on this node needs. Without --all, remove only untagged images.

    An image that a service is pinned to is kept.
    Other images that a service uses or can be rolled back to are kept, unless a registry has them.
    With --filter until=168h,
    only images that were pulled and last used more than 168 hours ago are removed.
    """
    wanted = Filters(filters, _FILTERS)
    request = PruneImagesRequest(all=everything, labels=wanted.label_map("label"))
    if until := wanted.get("until"):
        request.until.FromMilliseconds(int(min(map(moment, until)) * 1000))
    what = "all images that no task needs" if everything else "all images without a name that no task needs"
    if build_cache:
        what += ", and the cache of builds,"
    if node and all_nodes:
        raise BadFlag("--node and --all-nodes exclude each other")
    if not (node or all_nodes):
        session.require_one_node("say which with --node or --all-nodes")
    place = "every node" if all_nodes else f"node {node}" if node else "this node"
    if not confirmed(f"This will remove {what} on {place}.", force):
        return

    async def prune_there(node_id: str) -> PruneImagesResponse:
        answer = await session.disks.PruneImages(PruneNodeImagesRequest(node_id=node_id, request=request))
        if build_cache:
            cache = await session.disks.PruneBuildCache(NodeDiskRequest(node_id=node_id))
            answer.reclaimed_bytes += cache.reclaimed_bytes
        return answer

    if all_nodes:
        answers = await ask_all(session, prune_there)
    elif node:
        answers = Answers([("", await prune_there((await lookup.node(session, node)).id))])
    else:
        here = await session.agent.PruneImages(request)
        if build_cache:
            here.reclaimed_bytes += (await session.agent.PruneBuildCache(PruneBuildCacheRequest())).reclaimed_bytes
        answers = Answers([("", here)])
    for node, answer in answers.given:
        where = f"{node}: " if node else ""
        for name in answer.untagged:
            echo(f"{where}untagged: {name}", exact=True)
        for image_id in answer.deleted:
            echo(f"{where}deleted: {image_id}")
        if answer.note:
            echo(f"{where}{answer.note}", err=True)
    echo(f"Total reclaimed space: {listed_size(sum(answer.reclaimed_bytes for _, answer in answers.given))}")
    answers.require_all()
