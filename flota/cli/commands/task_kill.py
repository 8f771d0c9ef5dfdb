"""`flota task kill`."""

import click
lazy import grpc

from flota.cli import completion
from flota.cli.groups import Command
from flota.client.session import failure_of
from flota.terminal.failures import fail_with
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.v1.tasks_pb2 import SignalTaskRequest


@click.command(cls=Command, examples=["flota task kill web.2", "flota task kill --signal HUP 3k1q8w2v0c9d"])
@click.option("-s", "--signal", default="KILL", metavar="SIGNAL", help="Signal to send, by name or number (KILL).")
@click.argument("tasks", nargs=-1, required=True, metavar="TASK|SERVICE.SLOT...", shell_complete=completion.tasks)
@with_session
async def kill(session: Session, tasks: tuple[str, ...], signal: str) -> None:
    """Send a signal to the main processes of tasks.

    A task that ends is replaced according to its service's restart policy.
    """
    failures = []
    for task in tasks:
        try:
            await session.tasks.SignalTask(SignalTaskRequest(task=task, signal=signal))
            echo(task)
        except grpc.aio.AioRpcError as error:
            failures.append(failure_of(error, session.host).lines)
    fail_with(failures)
