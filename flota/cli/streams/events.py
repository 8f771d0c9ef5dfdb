"""Follows the cluster's events and prints them: as Docker does, through a Go template, as JSON lines, or as YAML.

After a change of leader it resumes from the last event, and prints no event twice.
"""

import asyncio
from collections.abc import Mapping
from contextlib import aclosing
from typing import Any

import click

from flota.base.wall_time import wall_time_ns
from flota.cli.streams.following import while_read
from flota.client.reconnect import fail_over
from flota.rpc.batches import unbatched
from flota.rpc.resuming import resumed
from flota.specs.event_cursor import EventCursor
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo, echo_rendered
from flota.v1.control_pb2 import EventsRequest
from flota.v1.store_pb2 import SwarmEvent
lazy from flota.cli.arguments.filters import Filters
lazy from flota.stacks.compose.writing import any_to_yaml
lazy from flota.templates import Row, Template, TemplateError, to_json
lazy from flota.terminal.session import Session

# Maps Docker's object kinds to flota's.
_DOCKERS_KINDS = {"container": "task", "daemon": "node"}


class EventPrinter:
    """Prints the events that match the filters. Raises BadFlag for a bad template."""

    def __init__(self, wanted: Filters, form: str | None) -> None:
        self._wanted = wanted
        self._form = form
        self._template = None
        if form not in (None, "", "json", "yaml"):
            try:
                self._template = Template(str(form))
            except TemplateError as error:
                raise BadFlag(f"invalid --format {form!r}: {error}") from None

    def print(self, event: SwarmEvent) -> None:
        """Print a line for `event`, if it matches."""
        if not self.takes(event):
            return
        if self._form == "json":
            click.echo(to_json(shape(event)))
        elif self._form == "yaml":
            click.echo(f"---\n{any_to_yaml(shape(event))}", nl=False)
        elif self._template is not None:
            try:
                echo_rendered(self._template.render(Row(shape(event))), str(self._form))
            except TemplateError as error:
                raise BadFlag(f"invalid --format {self._form!r}: {error}") from None
        else:
            echo(line(event), exact=True)

    def takes(self, event: SwarmEvent) -> bool:
        """Whether the event passes the filters. As in Docker, all keys must match, and any value of one key may."""
        wanted, attributes = self._wanted, event.attributes
        if not (wanted.is_word("type", event.kind) and wanted.is_word("event", event.action)):
            return False
        for key in ("service", "task", "node", "network", "secret", "config", "container", "daemon"):
            if not _of(wanted.get(key), _DOCKERS_KINDS.get(key, key), event.kind, event.id, attributes):
                return False
        return (
            wanted.is_word("scope", "swarm")
            and wanted.is_word("stack", attributes.get("stack", ""))
            and (
                not wanted.get("image")
                or any(attributes.get("image", "").startswith(one) for one in wanted.get("image"))
            )
        )


def _of(values: list[str], key: str, kind: str, id: str, attributes: Mapping[str, str]) -> bool:
    """Whether an event passes the object filter `key`. A service or node filter also matches that object's tasks."""
    if not values:
        return True
    if kind == key:
        names, whole = [attributes.get("name", "")], id
    elif kind == "task" and key in ("service", "node"):
        names, whole = [attributes.get(key, "")], attributes.get(f"{key}.id", "")
    else:
        return False
    return any(value in names or (value and whole.startswith(value)) for value in values)


def line(event: SwarmEvent) -> str:
    """Format an event as Docker does: time, type, action, object ID and attributes."""
    attributes = ", ".join(f"{key}={value}" for key, value in sorted(event.attributes.items()))
    return f"{event.at.ToJsonString()} {event.kind} {event.action} {event.id} ({attributes})"


def shape(event: SwarmEvent) -> dict[str, Any]:
    """Return the event in the format of Docker's API."""
    return {
        "Type": event.kind,
        "Action": event.action,
        "Actor": {"ID": event.id, "Attributes": dict(sorted(event.attributes.items()))},
        "scope": "swarm",
        "time": event.at.seconds,
        "timeNano": event.at.ToNanoseconds(),
        # The same fields under the names that Docker's templates use.
        "ID": event.id,
        "Scope": "swarm",
        "Time": event.at.seconds,
        "TimeNano": event.at.ToNanoseconds(),
    }


async def follow(session: Session, request: EventsRequest, printer: EventPrinter, seconds: float | None) -> None:
    """Print events for `seconds`, or until the stream ends if that is None."""
    try:
        async with asyncio.timeout(seconds):
            await while_read(_follow(session, request, printer))
    except TimeoutError:
        return


async def _follow(session: Session, request: EventsRequest, printer: EventPrinter) -> None:
    cursor = EventCursor()
    began = wall_time_ns()

    def may_resume(error: BaseException) -> bool:
        # Before the first event, resume from the command's start time. An unreachable manager is noticed only after
        # some seconds, so resuming from now could miss events.
        if not request.HasField("since"):
            request.since.FromNanoseconds(began)
        return fail_over(session, error)

    async with aclosing(resumed(lambda: session.control.Events(request), may_resume, retry_first=True)) as messages:
        async for message in messages:
            for event in unbatched(message):
                if cursor.advance(event.version.index, event.kind, event.id):
                    printer.print(event)
                    # From now on, resume by version instead of by time: the next leader's clock may be behind.
                    request.since.FromSeconds(0)
