"""`flota attach`."""

import sys

import click

from flota.cli import completion
from flota.cli.groups import Command
from flota.terminal.failures import OUTPUT_CLOSED
from flota.terminal.session import Session, with_session
lazy from flota.client.lookup import task_or_service
lazy from flota.specs.syntax.detach_keys import USUAL
lazy from flota.terminal.streams import terminal
lazy from flota.terminal.streams.exec_session import Conversation
lazy from flota.v1.objects_pb2 import Task
lazy from flota.v1.tasks_pb2 import AttachStart


@click.command(
    cls=Command,
    streams=True,
    closed_status=OUTPUT_CLOSED,
    examples=["flota attach web.1", "flota attach --no-stdin 3k1q8w2v0c9d", "flota attach --detach-keys ctrl-x game"],
)
@click.option("--no-stdin", is_flag=True, help="Do not send standard input.")
@click.option("--detach-keys", metavar="KEYS", help="Key sequence that detaches from the task (ctrl-p,ctrl-q).")
@click.option("--sig-proxy/--no-sig-proxy", default=True, help="Forward signals to a task without a terminal (on).")
@click.argument("task", metavar="TASK|SERVICE[.SLOT]", shell_complete=completion.tasks)
@with_session
async def attach(session: Session, task: str, no_stdin: bool, detach_keys: str | None, sig_proxy: bool) -> None:
    """Connect to the input and output of a task's main process. The exit status is the program's.

    Input needs a service created with --stdin; without it you only see the output.
    """
    keys = terminal.detach_keys(USUAL if detach_keys is None else detach_keys)
    has_input = False
    if not no_stdin:
        found = await task_or_service(session, task)
        has_input = (found.spec if isinstance(found, Task) else found.spec.task).container.open_stdin
    start = AttachStart(task=task, stdin=has_input)
    if has_input and not sys.stdin.isatty():
        keys = b""
    status = await Conversation(session.tasks.Attach(), start, keys, passes_signals=sig_proxy).hold()
    if status:
        raise click.exceptions.Exit(status)
