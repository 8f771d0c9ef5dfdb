"""`flota system df`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from flota.cli.arguments.options import format_option
from flota.cli.groups import Command, Group
from flota.cli.output.tables import Column, print_rows
from flota.cli.session import Session, talks

if TYPE_CHECKING:
    from flota.v1.local_pb2 import GetDiskUsageResponse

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


@click.group(cls=Group)
def system() -> None:
    """Show the disk usage of nodes."""


@system.command(cls=Command, examples=["flota system df", "flota system df --format '{{.Node}} {{.Used}}'"])
@format_option
@talks
async def df(session: Session, form: str | None) -> None:
    """Show what takes the space on each node; on a worker, only on that."""
    import grpc

    from flota.cli.swarm.all_nodes import Answers, ask_all
    from flota.v1.disks_pb2 import NodeDiskRequest
    from flota.v1.local_pb2 import GetDiskUsageRequest

    try:
        answers = await ask_all(session, lambda node_id: session.disks.GetDiskUsage(NodeDiskRequest(node_id=node_id)))
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
            raise
        hostname = (await session.info()).description.hostname
        answers = Answers([(hostname, await session.agent.GetDiskUsage(GetDiskUsageRequest()))])
    print_rows(_COLUMNS, [_row(name, usage) for name, usage in answers.given], form)
    answers.require_all()


def _row(name: str, usage: GetDiskUsageResponse) -> dict[str, str]:
    from flota.client.human import decimal_size

    sizes = {
        "Images": usage.images,
        "Containers": usage.containers,
        "Volumes": usage.volumes,
        "Logs": usage.logs,
        "BuildCache": usage.build_cache,
        "Free": usage.disk_total - usage.disk_used,
    }
    used = f"{usage.disk_used / max(1, usage.disk_total):.0%}"
    return {"Node": name, **{key: decimal_size(size) for key, size in sizes.items()}, "Used": used}
