"""`flota logs`: unlike `service logs`, it also reads, searches and purges the logs of removed tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from flota.cli import completion
from flota.cli.commands.service_logs import log_options, show_logs
from flota.cli.failures import BadFlag
from flota.cli.groups import Command
from flota.cli.session import Session, talks
from flota.client import lookup
from flota.client.errors import ClientError, Missing, Refused, status_of

if TYPE_CHECKING:
    from flota.v1.logs_pb2 import LogSelector
    from flota.v1.objects_pb2 import Service, Task


@click.command(
    cls=Command,
    examples=[
        "flota logs web",
        "flota logs --follow --tail 20 shop",
        "flota logs --since 2d --grep 'connection refused' shop",
        "flota logs web.2",
        "flota logs --purge shop_web",
    ],
)
@log_options
@click.option("--grep", metavar="TEXT", help="Only lines that contain this text, literally; --tail counts these.")
@click.option("--purge", is_flag=True, help="Delete the archived logs on all nodes, instead of showing them.")
@click.argument("name", metavar="SERVICE|STACK|TASK", shell_complete=completion.services_and_stacks)
@talks
async def logs(session: Session, /, name: str, grep: str | None, purge: bool, **flags: Any) -> None:
    """Show the logs of a service, a stack or a task, in chronological order.

    This includes the archived logs of removed tasks, services and stacks. With --tail, but without --since or --grep,
    an existing service shows only the tasks that `service ps` lists.
    """
    from flota.v1.objects_pb2 import Task

    _check_flags(grep, purge, flags)
    if grep or purge:
        await _require_archive(session)
    found, names = await _resolve(session, name)
    is_search = bool(grep) or flags["since"] is not None
    if purge:
        await _purge(session, name, names)
    elif isinstance(found, Task):
        # Search the slot's earlier tasks too: the match is often in one of them, such as a crash loop's first run.
        earlier = names if is_search and found.slot and "." in name else None
        await show_logs(session, task_ids=[found.id], largest=found.slot, archived=earlier, grep=grep or "", **flags)
    elif found:
        # Skip the archive: the tails of a week's old tasks would bury those of the current tasks.
        only_newest = flags["tail"] != "all" and not is_search
        await show_logs(
            session,
            service_ids=[service.id for service in found],
            largest=max(service.spec.replicated.replicas for service in found),
            stack=names.stack,
            archived=None if only_newest else names,
            grep=grep or "",
            **flags,
        )
    else:
        try:
            await show_logs(session, largest=0, archived=names, grep=grep or "", **flags)
        except Exception as error:
            # Managers of earlier releases ignore names in a selector, and reject it as empty.
            if status_of(error) == "NOT_FOUND" or "no logs are selected" in str(error):
                raise await _unknown(session, name) from None
            raise


def _check_flags(grep: str | None, purge: bool, flags: dict[str, Any]) -> None:
    if grep is not None and (not grep or "\n" in grep or grep != grep.encode(errors="replace").decode()):
        raise BadFlag(f"invalid --grep {grep!r}: one line of text in UTF-8 is needed")
    narrows = grep or flags["tail"] != "all" or flags["since"] is not None or flags["until"] is not None
    if purge and (narrows or flags["follow"]):
        raise BadFlag("--purge deletes whole logs: it cannot be used with --grep, --since, --until, --tail or --follow")


async def _require_archive(session: Session) -> None:
    """Require the log archive feature. A leader of an earlier release would ignore --grep and send all lines."""
    from flota.v1 import features
    from flota.v1.control_pb2 import GetClusterRequest

    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    if not features.supports(cluster, features.LOG_ARCHIVE):
        raise Refused(features.refusal(cluster, features.LOG_ARCHIVE))


async def _resolve(session: Session, name: str) -> tuple[list[Service] | Task, LogSelector]:
    """Resolve a name to existing services or a task, and to a selector for its archived logs."""
    from flota.client.logs import select_by_name
    from flota.v1.control_pb2 import ListServicesRequest
    from flota.v1.logs_pb2 import LogSelector
    from flota.v1.objects_pb2 import Task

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
    from flota.v1.logs_pb2 import SubscribeLogsRequest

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
    from flota.client.names import suggestion_from

    return Missing(f"no such service, stack or task: {name}{await suggestion_from(session, name, 'service', 'stack')}")


async def _purge(session: Session, name: str, names: LogSelector) -> None:
    from flota.specs.syntax.units import format_size
    from flota.v1.logs_pb2 import PurgeLogsRequest

    done = await session.disks.PurgeLogs(PurgeLogsRequest(selector=names))
    if done.deleted:
        click.echo(f"Deleted the archived logs of {_tasks(done.deleted)}, {format_size(done.bytes)}.")
    if done.not_archived:
        click.echo(f"Warning: the logs of {_tasks(done.not_archived)} stay: only removed tasks are purged", err=True)
    if done.of_other_stacks:
        click.echo(f"Warning: the logs of {_tasks(done.of_other_stacks)} stay: they are not of your stacks", err=True)
    if done.failed_nodes:
        reasons = "; ".join(f"{node} ({reason})" for node, reason in sorted(done.failed_nodes.items()))
        raise ClientError(f"archived logs of {name} may remain on {reasons}: purge again later")
    if not done.deleted:
        raise Missing(f"no node has archived logs of {name}")


def _tasks(count: int) -> str:
    return f"{count} task{'s' * (count != 1)}"
