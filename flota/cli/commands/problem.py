"""`flota problem`: lists past problems, and acknowledges those that `flota status` lists."""

import click

from flota.cli import completion
from flota.cli.groups import Command, Group, Lazy
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.specs.syntax.units import duration_message, parse_duration
lazy from flota.v1.problems_pb2 import AcknowledgeProblemsRequest

_LAZY = {
    "ack": Lazy("flota.cli.commands.problem", "ack", "Acknowledge a known problem for a time"),
    "history": Lazy("flota.cli.commands.problem_history", "history", "List the problems of the last week"),
    "unack": Lazy("flota.cli.commands.problem", "unack", "Withdraw an acknowledgement"),
}


@click.group(cls=Group, lazy=_LAZY)
def problem() -> None:
    """List past problems, and acknowledge those that flota status lists."""


@click.command(
    cls=Command,
    examples=[
        "flota problem ack --for 2d --reason 'new disk ordered' node-down w3",
        "flota problem ack --for 365d --reason 'Prometheus alerts us' no-notifier",
    ],
)
@click.option("--for", "duration", required=True, metavar="DURATION", help="Duration, such as 30m, 12h or 7d.")
@click.option("--reason", required=True, metavar="TEXT", help="Reason, shown with the problem and in the audit log.")
@click.argument("code", shell_complete=completion.problems)
@click.argument("name", default="", shell_complete=completion.problems)
@with_session
async def ack(session: Session, code: str, name: str, duration: str, reason: str) -> None:
    """Acknowledge the problems with this CODE, or only those of the object NAME.

    An acknowledged problem stays listed, but raises no alarm. The acknowledgement ends early when the problem clears
    or gets worse.
    """
    lasts = duration_message(read_flag("for", parse_duration, duration))
    await _send(session, AcknowledgeProblemsRequest(code=code, name=name, duration=lasts, reason=reason))


@click.command(cls=Command, examples=["flota problem unack node-down w3"])
@click.argument("code", shell_complete=completion.problems)
@click.argument("name", default="", shell_complete=completion.problems)
@with_session
async def unack(session: Session, code: str, name: str) -> None:
    """Withdraw the acknowledgement of the problems with this CODE, or only of those of the object NAME."""
    await _send(session, AcknowledgeProblemsRequest(code=code, name=name))


async def _send(session: Session, request: AcknowledgeProblemsRequest) -> None:
    for changed in (await session.control.AcknowledgeProblems(request)).problems:
        echo(changed.text)
