"""`flota events`."""

import click

from flota.base.wall_time import seconds_until, wall_time
from flota.cli.arguments.options import filter_option
from flota.cli.groups import Command
from flota.terminal.session import Session, with_session
lazy from flota.cli.arguments.filters import Filters
lazy from flota.cli.arguments.times import parse_since
lazy from flota.cli.service.scalars import read_flag
lazy from flota.cli.streams.events import EventPrinter, follow
lazy from flota.v1.control_pb2 import EventsRequest

_KINDS = (
    "service",
    "task",
    "node",
    "network",
    "secret",
    "config",
    "cluster",
    "volume",
    "backup",
    "notifier",
    "followed_stack",
)
_FILTERS = (
    "type", "event", "service", "task", "node", "network", "secret", "config", "stack", "image", "scope",
    # Docker's filter names for tasks and nodes.
    "container", "daemon",
)  # fmt: skip


@click.command(
    cls=Command,
    streams=True,
    examples=[
        "flota events",
        "flota events --since 1h --until 0s --filter type=task --filter event=failed",
        "flota events --filter stack=shop --format '{{.Time}} {{.Actor.Attributes.name}} {{.Action}}'",
        "flota events --since 10m --format json | jq .Actor.Attributes.error",
    ],
)
@click.option("--since", metavar="TIME", help="Start at this time: 10m, 2026-01-31T13:45:00Z, or seconds since 1970.")
@click.option("--until", metavar="TIME", help="End at this time, in the same forms; 0s is now.")
@filter_option(*_FILTERS)
@click.option(
    "--format", "form", metavar="FORMAT", help="json, yaml, or a Go template such as '{{.Type}} {{.Action}}'."
)
@with_session
async def events(
    session: Session, since: str | None, until: str | None, filters: tuple[str, ...], form: str | None
) -> None:
    """Show events of the swarm's services, tasks, nodes, networks, secrets, configs and backups.

    Runs until Ctrl-C or --until. Managers keep the last 10,000 changes of the cluster's state, and the last 1,000
    events from before their start.
    """
    wanted = Filters(filters, _FILTERS)
    wanted.one_of("type", _KINDS)
    printer = EventPrinter(wanted, form)
    now = wall_time()
    request = EventsRequest(follow=True, in_batches=True)
    left: float | None = None
    if since is not None:
        request.since.CopyFrom(read_flag("since", lambda text: parse_since(text, now), since))
    if until is not None:
        request.until.CopyFrom(read_flag("until", lambda text: parse_since(text, now), until))
        left = seconds_until(request.until.seconds + request.until.nanos / 1e9)
        request.follow = left > 0
    await follow(session, request, printer, left if request.follow else None)
