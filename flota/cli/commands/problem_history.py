"""`flota problem history`."""

import datetime

import click

from flota.base.wall_time import wall_time
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import format_option, quiet_option, row_filter_option
from flota.cli.groups import Command
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, with_session
lazy from flota.cli.arguments.times import parse_since
lazy from flota.cli.service.scalars import read_flag
lazy from flota.specs.messages.problems import severity_word
lazy from flota.v1.problems_pb2 import ListPastProblemsRequest, PastProblem

_COLUMNS = [Column(field, field.upper()) for field in ("Start", "End", "Times", "Severity", "Code", "What")]
_MORE_HEADERS = {field: field.upper() for field in ("ID", "Kind", "Name", "Stack", "Cause")}


@click.command(cls=Command, examples=["flota problem history", "flota problem history --since 12h --filter stack=shop"])
@click.option("--since", metavar="TIME", help="Start at this time: 10m, 2026-01-31T13:45:00Z, or seconds since 1970.")
@click.option("--until", metavar="TIME", help="End at this time, in the same forms; 0s is now.")
@row_filter_option("code", "kind", "name", "severity", "stack")
@format_option
@quiet_option()
@with_session
async def history(
    session: Session, since: str | None, until: str | None, filters: Filters, form: str | None, quiet: bool
) -> None:
    """List the problems of the last week with their start and end, oldest first.

    A problem without an end still lasts. `flota events` and `flota logs` take the times as --since and --until.
    """
    now = wall_time()
    request = ListPastProblemsRequest()
    if since is not None:
        request.since.CopyFrom(read_flag("since", lambda text: parse_since(text, now), since))
    if until is not None:
        request.until.CopyFrom(read_flag("until", lambda text: parse_since(text, now), until))
    answer = await session.control.ListPastProblems(request)
    print_rows(_COLUMNS, filters.rows(map(_row, answer.problems)), form, quiet, _MORE_HEADERS)


def _row(entry: PastProblem) -> dict[str, object]:
    return {
        "ID": entry.id,
        "Start": _local_time(entry.start.seconds),
        "End": _local_time(entry.end.seconds) if entry.HasField("end") else "",
        "Times": entry.occurrences,
        "Severity": severity_word(entry),
        "Code": entry.code,
        "Kind": entry.kind,
        "Name": entry.name,
        "Stack": entry.stack,
        "Cause": entry.cause,
        "What": "; ".join(entry.texts) + (f" (caused by {entry.cause})" if entry.cause else ""),
    }


def _local_time(seconds: int) -> str:
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC).astimezone().isoformat().replace("+00:00", "Z")
