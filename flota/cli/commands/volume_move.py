"""`flota volume move` and `volume moves`."""

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import format_option, quiet_option, row_filter_option, wait_limit_option
from flota.cli.groups import Command
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.specs.syntax.units import parse_size
lazy from flota.terminal.progress import moves as moving
lazy from flota.v1.volume_transfers_pb2 import CancelVolumeMoveRequest, ListVolumeMovesRequest, MoveVolumeRequest

_COLUMNS = tuple(Column(name, name.upper()) for name in ("Volumes", "From", "To", "Cause", "State", "Details"))


@click.command(
    cls=Command,
    examples=[
        "flota volume move dbdata w2",
        "flota volume move --bwlimit 50m --detach dbdata w2",
        "flota volume move --cancel dbdata",
    ],
)
@click.option("--bwlimit", metavar="SIZE", help="Maximum bytes per second (the swarm's --volume-move-bwlimit).")
@click.option(
    "--from",
    "source",
    default="",
    metavar="NODE",
    help="Source node, if several nodes have a volume NAME.",
    shell_complete=completion.nodes,
)
@click.option("--cancel", is_flag=True, help="Cancel the move of NAME; the volume stays where it is.")
@click.option("-d", "--detach", is_flag=True, help="Return when the move has begun.")
@click.option("-q", "--quiet", is_flag=True, help="Show no progress.")
@wait_limit_option
@click.argument("name", shell_complete=completion.volumes)
@click.argument("node", required=False, shell_complete=completion.nodes)
@with_session
async def move(
    session: Session,
    name: str,
    node: str | None,
    bwlimit: str | None,
    source: str,
    cancel: bool,
    detach: bool,
    quiet: bool,
    limit: float | None,
) -> None:
    """Move the volume NAME to NODE, together with the tasks that use it and their other volumes.

    The data is copied while the tasks run; they stop only for the final sync. The move succeeds when the tasks are
    ready on NODE. After a failure the volume stays on, or returns to, its original node. Ctrl-C ends the wait, not the
    move.
    """
    if cancel == (node is not None):
        raise BadFlag("give either the NODE that the volume moves to, or --cancel")
    if node is None:
        status = await session.moves.CancelVolumeMove(CancelVolumeMoveRequest(name=name))
        again = " Managers will try again while its tasks cannot stay there." if status.move.cause else ""
        echo(f"Volume {name} stays on {status.source_hostname}.{again}")
        return
    rate = read_flag("bwlimit", parse_size, bwlimit) if bwlimit is not None else 0
    request = MoveVolumeRequest(name=name, node=node, bytes_per_second=rate, from_node=source)
    status = await session.moves.MoveVolume(request)
    if not status.HasField("move"):
        echo(f"Volume {name} is on {status.target_hostname} already.")
    elif detach:
        echo(name)
    elif why := moving.report(session, await moving.follow(session, status, quiet, limit)):
        raise CommandFailed(why)


@click.command(cls=Command, examples=["flota volume moves", "flota volume moves --format '{{.Volumes}} {{.State}}'"])
@row_filter_option("volume", "from", "to", "cause", "state")
@format_option
@quiet_option("Print only the names of the volumes.")
@with_session
async def moves(session: Session, form: str | None, filters: Filters, quiet: bool) -> None:
    """List the moves in progress, and the last one of each volume."""
    answer = await session.moves.ListVolumeMoves(ListVolumeMovesRequest())
    rows = filters.rows(map(moving.row, answer.moves))
    if quiet and form is None:
        rows = [{"Volumes": name} for row in rows for name in row["Volumes"].split(",")]
    print_rows(_COLUMNS, rows, form, quiet, key="Volumes")
