"""`flota cp`."""

import click
from click.shell_completion import CompletionItem

from flota.cli import completion
from flota.cli.groups import Command
from flota.terminal.failures import OUTPUT_CLOSED, BadFlag
from flota.terminal.session import Session, with_session
lazy from flota.terminal.streams.copying import download, upload


def _complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete task names, followed by a colon. Fall back to local files if no task matches."""
    tasks = [CompletionItem(f"{name}:") for name in completion.tasks(ctx, param, incomplete)]
    return tasks or [CompletionItem(incomplete, type="file")]


@click.command(
    cls=Command,
    streams=lambda given: given["destination"] == "-",
    closed_status=OUTPUT_CLOSED,
    examples=[
        "flota cp shop_db:/tmp/dump.sql .",
        "flota cp ./fixtures web.2:/srv",
        "flota cp web.2:/var/log - | tar -t",
    ],
)
@click.option("-a", "--archive", is_flag=True, help="Keep the files' user and group IDs.")
@click.option("-L", "--follow-link", is_flag=True, help="If SOURCE is a symbolic link, copy its target.")
@click.argument("source", metavar="[TASK:]SOURCE", shell_complete=_complete)
@click.argument("destination", metavar="[TASK:]DESTINATION", shell_complete=_complete)
@with_session
async def cp(session: Session, source: str, destination: str, archive: bool, follow_link: bool) -> None:
    """Copy a file or directory from or to a running task on any node, as `docker cp` does.

    TASK is a task's id or name, SERVICE.SLOT, or a service (one of its running tasks). DIRECTORY/. copies only the
    content. A local path of - is a tar archive on standard input or output.
    """
    (from_task, from_path), (to_task, to_path) = _split(source), _split(destination)
    if bool(from_task) == bool(to_task):
        raise BadFlag("exactly one of the two paths must be TASK:PATH; write a local path with a colon as ./PATH")
    copy = download if from_task else upload
    await copy(session, from_task or to_task, from_path, to_path, keep_owners=archive, follow_link=follow_link)


def _split(text: str) -> tuple[str, str]:
    """The task and the path. The task is empty for a local path."""
    task, colon, path = text.partition(":")
    if not colon or not task or "/" in task or task.startswith("."):
        task, path = "", text
    if not path:
        raise BadFlag(f"invalid path {text!r}: PATH or TASK:PATH is needed")
    return task, path
