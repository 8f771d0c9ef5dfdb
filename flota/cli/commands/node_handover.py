"""`flota node handover`: run by flota-handover.service before the machine shuts down."""

import click

from flota.cli.groups import Command
from flota.client.errors import status_of
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.specs.syntax.units import parse_duration
lazy from flota.v1.local_pb2 import HandOverRequest


@click.command(cls=Command, examples=["flota node handover", "flota node handover --cancel"])
@click.option(
    "--timeout",
    "limit",
    metavar="DURATION",
    default="1m",
    help="Time for replacements to start elsewhere before tasks are stopped here (1m).",
)
@click.option("--cancel", is_flag=True, help="Cancel the handover: the node accepts tasks again.")
@with_session
async def handover(session: Session, limit: str, cancel: bool) -> None:
    """Prepare this machine for shutdown: move its tasks to other nodes and stop all containers.

    Services with --update-order start-first get a new task before the old one stops. Every container is stopped with
    its own stop signal and grace period. systemd runs this at each shutdown and reboot, before the network stops; after
    the boot the node accepts tasks again. You need not drain it.
    """
    request = HandOverRequest(cancel=cancel)
    request.patience.FromNanoseconds(int(read_flag("timeout", parse_duration, limit)))
    session.require_one_node()
    try:
        done = await session.agent.HandOver(request)
    except Exception as error:
        if cancel or status_of(error) != "UNAVAILABLE":
            raise
        raise CommandFailed(_unfinished(session, error)) from None
    if cancel:
        return
    here = f", {done.stopped_here} of them before others had taken over" if done.stopped_here else ""
    echo(f"{done.containers} containers were stopped{here}.")


def _unfinished(session: Session, error: Exception) -> list[str]:
    """Describe the node after its worker has ended. The announcement is a file, which a new worker finds."""
    return [
        f"the handover is unfinished, and containers may still run here: {session.failure(error)}",
        "If the handover had begun, the node takes no tasks until its next boot, even if flota restarts.",
        "To finish it: flota node handover; to take tasks again: flota node handover --cancel",
    ]
