"""`flota volume create`."""

import click

from flota.cli.arguments.options import label_option
from flota.cli.groups import Command
from flota.cli.volumes.options import node_option
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.cli.service.values import strict_key_value
lazy from flota.cli.volumes import actions as volumes
lazy from flota.specs.syntax.pairs import key_value
lazy from flota.v1.local_pb2 import CreateVolumeRequest


@click.command(
    cls=Command,
    examples=[
        "flota volume create data",
        "flota volume create --node w2 data",
        "flota volume create --opt type=nfs --opt device=:/export --opt o=addr=10.0.0.9,rw shared",
        "flota volume create --opt type=tmpfs --opt device=tmpfs --opt o=size=100m scratch",
        "flota volume create --opt type=none --opt device=/srv/data --opt o=bind data",
    ],
)
@click.option("-d", "--driver", default="local", metavar="DRIVER", help="Volume driver; only local is available.")
@click.option("-o", "--opt", "options", multiple=True, metavar="KEY=VALUE", help="type, device, o, as for mount(8).")
@click.option("--accept", is_flag=True, help="Accept the node's current data for NAME after a loss or a failed write.")
@label_option
@node_option()
@click.argument("name", required=False, default="", metavar="[NAME]")
@with_session
async def create(
    session: Session, name: str, driver: str, options: tuple[str, ...], accept: bool, labels: tuple[str, ...], node: str
) -> None:
    """Create a volume on this node (or --node) and print its name, which is generated if you give none.

    Storage that --opt describes is mounted when a task uses the volume.
    """
    if accept and not name:
        raise BadFlag("--accept needs the name of a volume")
    request = CreateVolumeRequest(name=name, accept=accept)
    request.driver.name = driver
    request.driver.options.update(read_flag("opt", strict_key_value, text) for text in options)
    request.labels.update(read_flag("label", key_value, text) for text in labels)
    echo(await volumes.create(session, node, request))
