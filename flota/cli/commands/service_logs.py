"""`flota service logs` and `flota task logs`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from flota.base.wall_time import wall_time
from flota.cli import completion
from flota.cli.arguments.options import no_resolve_option
from flota.cli.failures import BadFlag
from flota.cli.groups import Command
from flota.cli.output.colours import wanted
from flota.cli.session import Session, talks
from flota.client import lookup

if TYPE_CHECKING:
    from flota.v1.logs_pb2 import LogSelector

F = TypeVar("F", bound=Callable[..., Any])


def log_options(function: F) -> F:
    """Options shared by the commands that show logs."""
    for option in reversed(
        [
            click.option("-f", "--follow", is_flag=True, help="Follow the output."),
            click.option(
                "-n",
                "--tail",
                default="all",
                metavar="LINES",
                help="Number of lines from the end of each task's log (all).",
            ),
            click.option(
                "--since", metavar="TIME", help="Start at this time: 10m, 2d, 2026-01-31T13:45:00Z, or Unix seconds."
            ),
            click.option("--until", metavar="TIME", help="End at this time."),
            click.option("-t", "--timestamps", is_flag=True, help="Print timestamps."),
            click.option("--no-task-ids", is_flag=True, help="Omit task IDs."),
            no_resolve_option,
            click.option("--no-trunc", is_flag=True, help="Do not shorten IDs."),
            click.option("--raw", is_flag=True, help="Print the tasks' output alone, without prefixes."),
            click.option("--details", is_flag=True, help="Add the labels and variables that --log-opt selects."),
        ]
    ):
        function = option(function)
    return function


@click.command(
    cls=Command,
    examples=[
        "flota service logs web",
        "flota service logs --follow --tail 20 --timestamps web",
        "flota service logs --access --tail 100 web",
        "flota service logs --since 1h --until 10m --raw 3k1q8w2v0c9d",
    ],
)
@log_options
@click.option("--access", is_flag=True, help="Show the requests through the service's routes, on all nodes.")
@click.argument("service", metavar="SERVICE|TASK", shell_complete=completion.services)
@talks
async def logs(session: Session, /, service: str, access: bool, **flags: Any) -> None:
    """Show the logs of a service's tasks, or of one task, in chronological order."""
    from flota.v1.objects_pb2 import Task

    if access:
        found_service = await lookup.service(session, service)
        await show_logs(session, service_ids=[found_service.id], largest=0, access=True, **flags)
        return
    found = await lookup.task_or_service(session, service)
    if isinstance(found, Task):
        await show_logs(session, task_ids=[found.id], largest=found.slot, **flags)
    else:
        await show_logs(session, service_ids=[found.id], largest=found.spec.replicated.replicas, **flags)


@click.command(
    "logs",
    cls=Command,
    examples=["flota task logs web.1", "flota task logs -f --tail 10 web.1 web.2", "flota task logs 3k1q8w2v0c9d"],
)
@log_options
@click.argument("tasks", nargs=-1, required=True, metavar="TASK...", shell_complete=completion.tasks)
@talks
async def task_logs(session: Session, /, tasks: tuple[str, ...], **flags: Any) -> None:
    """Show the logs of tasks, in chronological order. Name a task by its ID, its name, or SERVICE.SLOT."""
    found = [await lookup.task_in_slot(session, task) for task in tasks]
    await show_logs(session, task_ids=[task.id for task in found], largest=max(task.slot for task in found), **flags)


async def show_logs(
    session: Session,
    *,
    follow: bool,
    tail: str,
    since: str | None,
    until: str | None,
    timestamps: bool,
    no_task_ids: bool,
    no_resolve: bool,
    no_trunc: bool,
    raw: bool,
    details: bool,
    largest: int,
    access: bool = False,
    service_ids: Sequence[str] = (),
    task_ids: Sequence[str] = (),
    stack: str = "",
    archived: LogSelector | None = None,
    grep: str = "",
) -> None:
    """Print the logs of the given services or tasks.

    `largest` is the highest slot number, used for alignment. With `stack`, services added to that stack later are
    followed too. `archived` selects the logs of removed tasks by name.
    """
    from flota.cli.service.scalars import read_flag
    from flota.cli.streams.logs import Style, Writer, parse_since
    from flota.client.logs import follow as follow_logs
    from flota.v1.logs_pb2 import LogOptions, LogSelector

    options = LogOptions(follow=follow, access=access, archived=archived is not None, text=grep)
    if tail != "all":
        if not tail.isascii() or not tail.isdigit() or int(tail) >= 2**63:
            raise BadFlag(f"invalid --tail {tail!r}: a number of lines is needed, or all")
        options.tail = int(tail)
    now = wall_time()
    if since is not None:
        options.since.CopyFrom(read_flag("since", lambda text: parse_since(text, now), since))
    if until is not None:
        options.until.CopyFrom(read_flag("until", lambda text: parse_since(text, now), until))
    style = Style(
        timestamps=timestamps,
        no_resolve=no_resolve,
        no_task_ids=no_task_ids,
        no_trunc=no_trunc,
        raw=raw,
        details=details,
        colour=wanted(),
        slot_width=len(str(largest)),
        access=access,
    )
    if stack and follow:
        from flota.client.stacks.logs import follow_stack

        await follow_stack(session, stack, service_ids, options, lambda: Writer(session, style))
        return
    selector = LogSelector(service_ids=service_ids, task_ids=task_ids)
    if archived is not None:
        selector.MergeFrom(archived)
    await follow_logs(session, selector, options, Writer(session, style))
