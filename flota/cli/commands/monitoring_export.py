"""`flota monitoring export`."""

from contextlib import suppress
from pathlib import Path

import click
lazy import grpc.aio

from flota.cli.groups import Command
from flota.client.errors import NodeOnly
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.admin.doctor.swarm import OPEN_METRICS, only_here
lazy from flota.base.files import path_checks
lazy from flota.cli.monitoring import scraping, stack
lazy from flota.cli.monitoring.scraping import Place
lazy from flota.v1.control_pb2 import ListNodesRequest
lazy from flota.v1.local_pb2 import InfoRequest
lazy from flota.v1.types_pb2 import NodeRole


@click.command(
    cls=Command,
    examples=[
        "flota monitoring export",
        "flota monitoring export --discovery file /etc/prometheus",
    ],
)
@click.option(
    "--discovery",
    type=click.Choice(["swarm", "file"]),
    default="swarm",
    show_default=True,
    help="How Prometheus discovers nodes: from a manager, or from files that list the current nodes.",
)
@click.option("-f", "--force", is_flag=True, help="Overwrite files that differ.")
@click.argument("directory", metavar="[DIR]", default="monitoring", type=click.Path(file_okay=False, path_type=Path))
@with_session
async def export(session: Session, directory: Path, discovery: str, force: bool) -> None:
    """Write scrape configuration, alert rules and dashboards to DIR (monitoring), and a stack that uses them."""
    found = scraping.through_the_swarm() if discovery == "swarm" else scraping.from_files(await _places(session))
    files = found | stack.COMMON | {"compose.yml": stack.compose(found, socket=discovery == "swarm")}
    _write(directory, files, force)
    # The files are useful without a daemon too, so ignore connection errors.
    with suppress(grpc.aio.AioRpcError, NodeOnly):
        addresses = (await session.local.Info(InfoRequest())).metrics_addresses
        if addresses and all(only_here(address) for address in addresses):
            echo(f"Nodes do not answer Prometheus yet: start their daemons with {OPEN_METRICS}", err=True)


def _write(directory: Path, files: dict[str, str], force: bool) -> None:
    """Write all files, or none. Raises CommandFailed, OSError."""
    for name, text in files.items():
        path = directory / name
        if not force and path_checks.exists(path) and path.read_bytes() != text.encode():
            raise CommandFailed(f"{path} exists with other content: move it away; --force overwrites it")
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name).write_text(text)
        echo(str(directory / name))


async def _places(session: Session) -> list[Place]:
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    return [
        Place(node.description.hostname, node.status.address, node.role == NodeRole.NODE_ROLE_MANAGER) for node in nodes
    ]
