"""`flota exec`."""

import sys
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.process import process_options, read_command, read_process
from flota.cli.groups import Command
from flota.terminal.failures import OUTPUT_CLOSED, CommandFailed
from flota.terminal.session import Session, with_session
lazy from flota.specs.syntax.detach_keys import USUAL
lazy from flota.terminal.streams import terminal
lazy from flota.terminal.streams.exec_session import Conversation
lazy from flota.v1.tasks_pb2 import ExecStart


@click.command(
    "exec",
    cls=Command,
    streams=True,
    closed_status=OUTPUT_CLOSED,
    context_settings={"allow_interspersed_args": False},
    examples=[
        "flota exec -it web sh",
        "flota exec web.2 cat /etc/hosts",
        "flota exec -u 1000 -w /srv -e DEBUG=1 3k1q8w2v0c9d ./check --all",
        "pg_dump shop | flota exec -i db psql shop",
    ],
)
@click.option("-i", "--interactive", is_flag=True, help="Send standard input to the command.")
@click.option("-t", "--tty", is_flag=True, help="Allocate a terminal for the command.")
@click.option("-d", "--detach", is_flag=True, help="Run in the background.")
@click.option(
    "--detach-keys", metavar="KEYS", help="Key sequence that detaches and leaves the command running (ctrl-p,ctrl-q)."
)
@process_options
@click.option("--privileged", is_flag=True, help="Run with all capabilities.")
@click.argument("task", metavar="TASK|SERVICE[.SLOT]", shell_complete=completion.tasks)
@click.argument("command", nargs=-1, required=True, metavar="[--] COMMAND [ARG]...")
@with_session
async def exec_command(
    session: Session,
    /,
    task: str,
    command: tuple[str, ...],
    interactive: bool,
    tty: bool,
    detach: bool,
    detach_keys: str | None,
    privileged: bool,
    **options: Any,
) -> None:
    """Run a command in a task's container, on any node.

    TASK is a task's id or name, SERVICE.SLOT, or a service (one of its running tasks). A manager reaches all
    tasks of the swarm, a worker only its own. The exit status is the command's.
    """
    keys = terminal.detach_keys(USUAL if detach_keys is None else detach_keys)
    process = read_process(**options)
    if tty and interactive and not detach and not sys.stdin.isatty():
        raise CommandFailed("--tty with --interactive needs a terminal as standard input: leave --tty out")
    start = ExecStart(
        task=task,
        command=read_command(command),
        env=process.env,
        user=process.user,
        dir=process.dir,
        tty=tty,
        stdin=interactive and not detach,
        detach=detach,
        privileged=privileged,
    )
    status = await Conversation(session.tasks.Exec(), start, keys).hold()
    if status:
        raise click.exceptions.Exit(status)
