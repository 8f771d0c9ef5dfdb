"""`flota service rebalance`: moves running tasks to spread them evenly over the nodes."""

import click

from flota.cli import completion
from flota.cli.arguments.options import format_option
from flota.cli.groups import Command
from flota.client import lookup
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.terminal.output.tables import Column, print_rows
lazy from flota.terminal.output.tasks import hostnames
lazy from flota.v1.control_pb2 import ListNodesRequest, RebalanceServicesRequest


@click.command(
    cls=Command,
    examples=["flota service rebalance --dry-run", "flota service rebalance web", "flota service rebalance"],
)
@click.option("--dry-run", is_flag=True, help="Show what would be moved, without moving it.")
@format_option
@click.argument("services", nargs=-1, metavar="[SERVICE...]", shell_complete=completion.services)
@with_session
async def rebalance(session: Session, services: tuple[str, ...], dry_run: bool, form: str | None) -> None:
    """Move as few tasks of services (default: all) as needed to balance them across nodes.

    Moves follow each service's update order and parallelism. A single replica moves only if it starts first. For
    replicas with their own volumes, the commands that would separate them are printed.
    """
    found = await lookup.every(session, lookup.service, services)
    request = RebalanceServicesRequest(service_ids=[service.id for service in found], dry_run=dry_run)
    response = await session.control.RebalanceServices(request)
    moves = response.moves
    for line in response.advice:
        echo(line, err=True)
    if not moves and not form:
        echo("Nothing to move.")
        return
    names = hostnames((await session.control.ListNodes(ListNodesRequest())).nodes)
    rows = [
        {
            "Task": move.name,
            "From": names.get(move.from_node_id, move.from_node_id),
            "To": names.get(move.to_node_id, move.to_node_id),
            "Why": move.reason,
        }
        for move in moves
    ]
    print_rows((Column("Task", "TASK"), Column("From", "FROM"), Column("To", "TO"), Column("Why", "WHY")), rows, form)
    if not dry_run and not form:
        echo(f"{len(rows)} tasks are being moved; `flota service explain SERVICE` shows the progress.")
