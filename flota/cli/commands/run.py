"""`flota run`."""

from __future__ import annotations

import sys

import click

from flota.cli import completion
from flota.cli.failures import BadFlag, CommandFailed
from flota.cli.groups import Command
from flota.cli.session import Session, talks

# Refused right after the service's name, where they would go to the image's entrypoint. `--` lets them through.
_OPTIONS = ("-it", "-ti", "--interactive", "--tty", "--detach", "--volumes")


@click.command(
    cls=Command,
    context_settings={"allow_interspersed_args": False},
    examples=[
        "flota run shop_web ./manage.py migrate",
        "flota run -it shop_web sh",
        "flota run --detach shop_web ./manage.py reindex",
        "flota run --volumes shop_db ls /var/lib/postgresql/data",
    ],
)
@click.option("-i", "--interactive", is_flag=True, help="Send standard input to the command.")
@click.option("-t", "--tty", is_flag=True, help="Allocate a terminal for the command.")
@click.option("-d", "--detach", is_flag=True, help="Run in the background, and print the task's id.")
@click.option("--volumes", is_flag=True, help="Mount the service's volumes.")
@click.argument("service", shell_complete=completion.services)
@click.argument("command", nargs=-1, required=True, metavar="COMMAND [ARG]...")
@talks
async def run(
    session: Session, service: str, command: tuple[str, ...], interactive: bool, tty: bool, detach: bool, volumes: bool
) -> None:
    """Run a command once in a new task with a service's image, variables, secrets and networks.

    This also works if the service is crashing, asleep or stopped. The exit status is the command's.
    """
    from flota.cli.streams import one_off
    from flota.v1.control_pb2 import CreateRunTaskRequest

    if command[0] == "--":
        command = command[1:]
    elif command[0] in _OPTIONS:
        raise BadFlag(f"options go before the service: flota run {command[0]} {service} COMMAND")
    if detach and (interactive or tty):
        raise BadFlag("--detach cannot be combined with --interactive or --tty")
    if tty and interactive and not sys.stdin.isatty():
        raise CommandFailed("--tty with --interactive needs a terminal as standard input: leave --tty out")
    request = CreateRunTaskRequest(
        service_id=service, command=command, tty=tty, stdin=interactive, detach=detach, volumes=volumes
    )
    task = (await session.control.CreateRunTask(request)).task
    if detach:
        await one_off.until_started(session, task)
        click.echo(task.id)
    elif status := await one_off.follow(session, task):
        raise click.exceptions.Exit(status)
