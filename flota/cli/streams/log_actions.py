"""Shows or purges logs. Shared by all log commands."""

import sys
from collections.abc import Sequence

from flota.client.errors import ClientError, Missing
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag
from flota.terminal.output.colours import wanted
from flota.terminal.output.screen import echo
lazy from flota.cli.arguments.log_options import LogFlags
lazy from flota.cli.streams.following import while_read
lazy from flota.cli.streams.logs import Style, Writer
lazy from flota.client.logs import follow
lazy from flota.client.stacks.logs import follow_stack
lazy from flota.specs.services.replicas import has_one_replica
lazy from flota.specs.syntax.units import format_size
lazy from flota.terminal.session import Session
lazy from flota.v1.logs_pb2 import LogSelector, PurgeLogsRequest
lazy from flota.v1.objects_pb2 import Service, Task


async def show_logs(
    session: Session,
    flags: LogFlags,
    *,
    services: Sequence[Service] = (),
    tasks: Sequence[Task] = (),
    stack: str = "",
    archived: LogSelector | None = None,
) -> None:
    """Print the logs of the given services or tasks.

    With `stack`, services added to that stack later are followed too. `archived` selects the logs of removed tasks by
    name.
    """
    options = flags.request()
    if flags.access:
        if tasks:
            name = tasks[0].service_annotations.name
            raise BadFlag(
                f"an access log is a service's, not a task's: flota service logs --access {shell_words(name)}"
            )
        # If no service has an access log, the leader says how to turn it on.
        services = [one for one in services if any(route.access_log for route in one.spec.routes)] or services
        stack, archived = "", None
    options.archived = archived is not None
    slots = [*(service.spec.replicated.replicas for service in services), *(task.slot for task in tasks)]
    style = Style(flags, colour=wanted(), slot_width=len(str(max(slots, default=0))))
    service_ids = [service.id for service in services]
    if stack and flags.follow:
        await while_read(follow_stack(session, stack, service_ids, options, lambda: Writer(session, style)))
        return
    selector = LogSelector(service_ids=service_ids, task_ids=[task.id for task in tasks])
    if archived is not None:
        selector.MergeFrom(archived)
    # The previews of several tasks would interrupt each other, and a line's timestamp is that of its end.
    is_one_log = len(services) + len(tasks) == 1 and all(has_one_replica(service.spec) for service in services)
    needs_whole_lines = flags.timestamps or flags.form or flags.access or not sys.stdout.isatty()
    options.previews = flags.follow and is_one_log and not needs_whole_lines
    await while_read(follow(session, selector, options, Writer(session, style)))


async def purge_logs(session: Session, flags: LogFlags, name: str, names: LogSelector) -> None:
    """Delete the archived logs that `names` selects, which the user has typed as `name`."""
    if flags.request().ListFields() or flags.form:
        raise BadFlag(
            "--purge deletes whole logs: it cannot be used with --grep, --since, --until, --tail, --follow, "
            "--access or --format"
        )
    done = await session.disks.PurgeLogs(PurgeLogsRequest(selector=names))
    if done.deleted:
        echo(f"Deleted the archived logs of {_tasks(done.deleted)}, {format_size(done.bytes)}.")
    if done.not_archived:
        echo(f"Warning: the logs of {_tasks(done.not_archived)} stay: only removed tasks are purged", err=True)
    if done.of_other_stacks:
        echo(f"Warning: the logs of {_tasks(done.of_other_stacks)} stay: they are not of your stacks", err=True)
    if done.failed_nodes:
        reasons = "; ".join(f"{node} ({reason})" for node, reason in sorted(done.failed_nodes.items()))
        raise ClientError(f"archived logs of {name} may remain on {reasons}: purge again later")
    if not done.deleted:
        raise Missing(f"no node has archived logs of {name}")


def _tasks(count: int) -> str:
    return f"{count} task{'s' * (count != 1)}"
