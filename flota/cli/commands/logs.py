"""`flota logs`: shows the logs of a service, stack or task, even after its removal."""

from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.log_options import LogFlags, log_options
from flota.cli.groups import Command
from flota.cli.streams.log_actions import purge_logs, show_logs
from flota.client import lookup
from flota.client.errors import Missing, not_found, status_of
from flota.client.names import suggestion_from
from flota.terminal.session import Session, with_session
lazy from flota.client.logs import select_by_name
lazy from flota.v1.control_pb2 import ListServicesRequest
lazy from flota.v1.logs_pb2 import LogSelector, SubscribeLogsRequest
lazy from flota.v1.objects_pb2 import Service, Task


@click.command(
    cls=Command,
    streams=True,
    examples=[
        "flota logs web",
        "flota logs --follow --tail 20 shop",
        "flota logs --since 2d --grep 'connection refused' shop",
        "flota logs --grep Traceback --after-context 20 --tail 1 shop",
        "flota logs --ignore-case --regex --grep 'error|status=5\\d\\d' web",
        "flota logs web.2",
        "flota logs --purge shop_web",
    ],
)
@log_options
@click.argument("name", metavar="SERVICE|STACK|TASK", shell_complete=completion.services_and_stacks)
@with_session
async def logs(session: Session, /, name: str, **given: Any) -> None:
    """Show the logs of a service, a stack or a task, in chronological order.

    This includes the archived logs of removed tasks, services and stacks. With --tail, but without a time range or
    --grep, an existing service shows only the tasks that `service ps` lists.
    """
    flags = LogFlags(**given)
    found, names = await _resolve(session, name)
    is_search = bool(flags.grep) or flags.since is not None or flags.until is not None
    if flags.purge:
        await purge_logs(session, flags, name, names)
    elif isinstance(found, Task):
        # Search the slot's earlier tasks too: the match is often in one of them, such as a crash loop's first run.
        earlier = names if is_search and found.slot and "." in name else None
        await show_logs(session, flags, tasks=[found], archived=earlier)
    elif found:
        # With only --tail, skip archived logs: the last lines of a week's removed tasks would bury the current output.
        only_newest = flags.tail != "all" and not is_search
        await show_logs(session, flags, services=found, stack=names.stack, archived=None if only_newest else names)
    else:
        try:
            await show_logs(session, flags, archived=names)
        except Exception as error:
            if status_of(error) == "NOT_FOUND":
                raise await _unknown(session, name) from None
            raise


async def _resolve(session: Session, name: str) -> tuple[list[Service] | Task, LogSelector]:
    """Resolve a name to existing services or a task, and to a selector for its archived logs."""
    services = (await session.control.ListServices(ListServicesRequest())).services
    names = select_by_name(name, services)
    ids = set(names.service_ids)
    names.ClearField("service_ids")
    if ids:
        return [service for service in services if service.id in ids], names
    try:
        found = await lookup.task_or_service(session, name)
    except Missing:
        return [], names
    if name != found.id and found.id.startswith(name) and await _has_logs(session, names):
        # The name of a removed stack, such as `db`, takes precedence over an ID prefix.
        return [], names
    if isinstance(found, Task):
        return found, LogSelector(task_name=name if "." in name else found.id)
    return [found], LogSelector(service_name=found.spec.annotations.name)


async def _has_logs(session: Session, names: LogSelector) -> bool:
    """Whether a node has logs of a service or stack with these names."""
    request = SubscribeLogsRequest(selector=names)
    request.selector.ClearField("task_name")
    request.options.archived, request.options.tail = True, 0
    try:
        async for _ in session.logs.SubscribeLogs(request):
            pass
    except Exception as error:
        if status_of(error) in ("NOT_FOUND", "INVALID_ARGUMENT"):
            return False
        raise
    return True


async def _unknown(session: Session, name: str) -> Missing:
    near = await suggestion_from(session, name, "service", "stack")
    return Missing(not_found("service", name, near, f"no such service, stack or task: {name}"))
