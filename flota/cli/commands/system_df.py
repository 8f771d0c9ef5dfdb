"""`flota system df`."""

import click
lazy import grpc

from flota.cli.arguments.options import format_option
from flota.cli.groups import Command, Group
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.output.sizes import listed_size
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, warn, with_session
lazy from flota.cli.output import disk_usage
lazy from flota.cli.swarm.all_nodes import Answers, ask_all
lazy from flota.v1.disks_pb2 import NodeDiskRequest
lazy from flota.v1.local_pb2 import GetDiskUsageRequest, GetDiskUsageResponse

_COLUMNS = (
    Column("Node", "NODE"),
    Column("Images", "IMAGES"),
    Column("Containers", "CONTAINERS"),
    Column("Volumes", "VOLUMES"),
    Column("Logs", "LOGS"),
    Column("BuildCache", "BUILD CACHE"),
    Column("Free", "FREE"),
    Column("Used", "DISK USED"),
)
_BREAKDOWNS = ("stack", "service", "volume")


@click.group(cls=Group)
def system() -> None:
    """Show the disk usage of nodes."""


@system.command(
    cls=Command,
    examples=[
        "flota system df",
        "flota system df -v",
        "flota system df --by volume",
        "flota system df --format '{{.Node}} {{.Used}}'",
    ],
)
@click.option("-v", "--verbose", is_flag=True, help="Also show the usage by stack, service and volume.")
@click.option("--by", type=click.Choice(["node", *_BREAKDOWNS]), help="Show only this table (default: node).")
@format_option
@with_session
async def df(session: Session, verbose: bool, by: str | None, form: str | None) -> None:
    """Show the disk usage of each node. On a worker, show only that worker's."""
    if verbose and (by or form):
        raise BadFlag("--verbose prints several tables, and cannot be used with --by or --format")
    try:
        answers = await ask_all(session, lambda node_id: session.disks.GetDiskUsage(NodeDiskRequest(node_id=node_id)))
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
            raise
        hostname = (await session.info()).description.hostname
        answers = Answers([(hostname, await session.agent.GetDiskUsage(GetDiskUsageRequest()))])
    breakdowns = [word for word in _BREAKDOWNS if verbose or word == by]
    if verbose or not breakdowns:
        print_rows(_COLUMNS, [_row(name, usage) for name, usage in answers.given], form)
    for word in breakdowns:
        if verbose:
            echo("")
        print_rows(*disk_usage.table(word, answers.given), form)
    for name, usage in answers.given:
        if any(item.incomplete for item in usage.items):
            warn(f"{name} has too many files to count in time: its sizes are lower bounds")
    answers.require_all()


def _row(name: str, usage: GetDiskUsageResponse) -> dict[str, str]:

    sizes = {
        "Images": usage.images,
        "Containers": usage.containers,
        "Volumes": usage.volumes,
        "Logs": usage.logs,
        "BuildCache": usage.build_cache,
        "Free": usage.disk_total - usage.disk_used,
    }
    used = f"{usage.disk_used / max(1, usage.disk_total):.0%}"
    return {"Node": name, **{key: listed_size(size) for key, size in sizes.items()}, "Used": used}
