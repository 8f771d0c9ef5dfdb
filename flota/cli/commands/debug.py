"""`flota debug`."""

import sys
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.process import process_options, read_process
from flota.cli.groups import Command
from flota.terminal.failures import OUTPUT_CLOSED
from flota.terminal.session import Session, with_session
lazy from flota.cli.streams import one_off
lazy from flota.v1.control_pb2 import CreateDebugTaskRequest


@click.command(
    cls=Command,
    streams=True,
    closed_status=OUTPUT_CLOSED,
    examples=[
        "flota debug web.1 --image busybox",
        "flota debug web.1 --image busybox -- ls -l /proc/1/root/etc",
        "flota debug web.1 --image busybox --user 0 -- ping db",
    ],
)
@click.option(
    "--image", required=True, metavar="IMAGE", help="The image with the tools.", shell_complete=completion.images
)
@process_options
@click.argument("task", metavar="TASK|SERVICE[.SLOT]", shell_complete=completion.tasks)
@click.argument("command", nargs=-1, metavar="[-- COMMAND [ARG]...]")
@with_session
async def debug(session: Session, /, task: str, image: str, command: tuple[str, ...], **options: Any) -> None:
    """Run a container in a task's network and process namespaces, with the task's user and capabilities.

    The task's own files are under /proc/1/root. Without COMMAND the image's command runs. It gets standard input, and a
    terminal if this command has one. The exit status is the command's.
    """
    tty = sys.stdin.isatty() and sys.stdout.isatty()
    process = read_process(**options)
    request = CreateDebugTaskRequest(task=task, image=image, command=command, tty=tty, process=process)
    started = await one_off.until_started(session, (await session.control.CreateDebugTask(request)).task)
    if status := await one_off.follow(session, started):
        raise click.exceptions.Exit(status)
