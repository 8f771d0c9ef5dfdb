"""`flota run`."""

import shlex
import sys
import textwrap
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.process import process_options, read_command, read_process
from flota.cli.groups import Command
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import OUTPUT_CLOSED, BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.streams import one_off
lazy from flota.specs.containers.container_settings import entrypoint_words
lazy from flota.v1.control_pb2 import CreateRunTaskRequest
lazy from flota.v1.objects_pb2 import Task

# These options are refused right after the service's name, because they would become arguments of the image's
# entrypoint. Put `--` before them to pass them on.
_OPTIONS = ("-it", "-ti", "--interactive", "--tty", "--detach", "--volumes", "--entrypoint")


@click.command(
    cls=Command,
    streams=lambda given: not given["detach"],
    closed_status=OUTPUT_CLOSED,
    context_settings={"allow_interspersed_args": False},
    examples=[
        "flota run shop_web ./manage.py migrate",
        "flota run -it shop_web sh",
        "flota run --entrypoint '' -u 0 -e DEBUG=1 shop_web ls /srv",
        "flota run --detach shop_web ./manage.py reindex",
        "flota run --volumes shop_db ls /var/lib/postgresql/data",
        "flota run --volumes -it --entrypoint '' shop_cache.3 sh",
    ],
)
@click.option("-i", "--interactive", is_flag=True, help="Send standard input to the command.")
@click.option("-t", "--tty", is_flag=True, help="Allocate a terminal for the command.")
@click.option("-d", "--detach", is_flag=True, help="Run in the background, and print the task's id.")
@click.option("--volumes", is_flag=True, help="Mount the service's volumes, on the node that has them.")
@click.option("--entrypoint", metavar="COMMAND", help="Replace the entrypoint; '' runs the command without one.")
@process_options
@click.argument("service", metavar="SERVICE[.SLOT]", shell_complete=completion.services)
@click.argument("command", nargs=-1, metavar="[--] COMMAND [ARG]...")
@with_session
async def run(
    session: Session,
    /,
    service: str,
    command: tuple[str, ...],
    interactive: bool,
    tty: bool,
    detach: bool,
    volumes: bool,
    entrypoint: str | None,
    **options: Any,
) -> None:
    """Run a command once in a new task with a service's image, variables, secrets and networks.

    This also works if the service is crashing, asleep or stopped. The exit status is the command's.

    With --volumes, SERVICE.SLOT names one replica that does not work. The command runs in its place, on its volumes,
    and the replica starts again afterwards.
    """
    if command and command[0] in _OPTIONS:
        raise BadFlag(f"options go before the service: flota run {shell_words(command[0], service)} COMMAND")
    if detach and (interactive or tty):
        raise BadFlag("--detach cannot be combined with --interactive or --tty")
    if tty and interactive and not sys.stdin.isatty():
        raise CommandFailed("--tty with --interactive needs a terminal as standard input: leave --tty out")
    process, program = read_process(**options), _words(entrypoint or "")
    arguments = read_command(command, required=not program)
    if entrypoint is not None and not program:
        program, arguments = list(arguments[:1]), arguments[1:]
    process.entrypoint.extend(program)
    found, slot = await one_off.find_service(session, service)
    request = CreateRunTaskRequest(
        service_id=f"{found.id}.{slot}" if slot else found.id,
        command=arguments,
        tty=tty,
        stdin=interactive,
        detach=detach,
        volumes=volumes,
        process=process,
    )
    task = (await session.control.CreateRunTask(request)).task
    task = await one_off.until_started(session, task)
    if entrypoint is None:
        _warn_of_entrypoint(session, task)
    if detach:
        echo(task.id)
    elif status := await one_off.follow(session, task):
        raise click.exceptions.Exit(status)


def _words(entrypoint: str) -> list[str]:
    try:
        return shlex.split(entrypoint)
    except ValueError as error:
        raise BadFlag(f"invalid --entrypoint {entrypoint!r}: {str(error).lower()}") from None


def _warn_of_entrypoint(session: Session, task: Task) -> None:
    if entrypoint := entrypoint_words(task.spec.container.command or task.status.container.image_entrypoint):
        shown = textwrap.shorten(shlex.join(entrypoint), 100, placeholder=" ...")
        session.warn(f"the entrypoint `{shown}` gets the command as arguments: --entrypoint '' runs it directly")
