"""`flota exec`."""

from __future__ import annotations

import os
import sys
from typing import BinaryIO

import click

from flota.cli import completion
from flota.cli.failures import BadFlag, CommandFailed
from flota.cli.groups import Command
from flota.cli.session import Session, talks


@click.command(
    "exec",
    cls=Command,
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
@click.option(
    "-e",
    "--env",
    multiple=True,
    metavar="KEY=VALUE",
    help="Environment variable; KEY alone takes its value from this shell.",
)
@click.option(
    "--env-file", multiple=True, type=click.File("rb"), metavar="FILE", help="File of variables, one per line."
)
@click.option("-u", "--user", default="", metavar="USER[:GROUP]", help="User to run as (default: the container's).")
@click.option("-w", "--workdir", default="", metavar="PATH", help="Working directory in the container.")
@click.option("--privileged", is_flag=True, help="Run with all capabilities.")
@click.argument("task", metavar="TASK|SERVICE[.SLOT]", shell_complete=completion.tasks)
@click.argument("command", nargs=-1, required=True, metavar="COMMAND [ARG]...")
@talks
async def exec_command(
    session: Session,
    task: str,
    command: tuple[str, ...],
    interactive: bool,
    tty: bool,
    detach: bool,
    detach_keys: str | None,
    env: tuple[str, ...],
    env_file: tuple[BinaryIO, ...],
    user: str,
    workdir: str,
    privileged: bool,
) -> None:
    """Run a command in a task's container, on any node.

    TASK is a task's id or name, SERVICE.SLOT, or a service (its running task in the lowest slot). A manager reaches all
    tasks of the swarm, a worker only its own. The exit status is the command's.
    """
    from flota.cli.arguments.environment import read_environment
    from flota.cli.streams import terminal
    from flota.cli.streams.exec_session import Conversation
    from flota.specs.syntax.detach_keys import USUAL
    from flota.v1.tasks_pb2 import ExecStart

    keys = terminal.detach_keys(USUAL if detach_keys is None else detach_keys)
    if workdir and not workdir.startswith("/"):
        raise BadFlag(f"invalid --workdir {workdir!r}: an absolute path is needed")
    if tty and interactive and not detach and not sys.stdin.isatty():
        raise CommandFailed("--tty with --interactive needs a terminal as standard input: leave --tty out")
    variables = read_environment(env_file, env, os.environ)
    start = ExecStart(
        task=task,
        command=command,
        env=[one for one in variables if "=" in one],
        user=user,
        dir=workdir,
        tty=tty,
        stdin=interactive and not detach,
        detach=detach,
        privileged=privileged,
    )
    status = await Conversation(session.tasks.Exec(), start, keys).hold()
    if status:
        raise click.exceptions.Exit(status)
