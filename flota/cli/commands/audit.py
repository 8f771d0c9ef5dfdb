"""`flota audit`."""

from collections.abc import Mapping

import click

from flota.base.wall_time import wall_time
from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import format_option, quiet_option, row_filter_option
from flota.cli.groups import Command
from flota.client.text.formatting import change_text
from flota.terminal.output.screen import is_for_people
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, with_session
lazy from flota.cli.arguments.times import parse_since
lazy from flota.cli.service.scalars import read_flag
lazy from flota.client.text.audit_sentences import action, via
lazy from flota.v1.audit_pb2 import ListAuditRequest

_COLUMNS = (
    Column("Time", "TIME"),
    Column("Who", "WHO"),
    Column("Address", "ADDRESS"),
    Column("Call", "CALL"),
    Column("Subject", "SUBJECT"),
    Column("Result", "RESULT"),
    Column("Changes", "CHANGES"),
)
# In a terminal, one phrase replaces the call and its subject.
_TERMINAL_COLUMNS = (*_COLUMNS[:3], Column("Action", "ACTION"), *_COLUMNS[5:])


@click.command(
    cls=Command,
    examples=[
        "flota audit --since 24h",
        "flota audit --user ann",
        "flota audit --format json >>audit.jsonl",
    ],
)
@click.option("--since", metavar="TIME", help="Start at this time: 10m, 2026-01-31T13:45:00Z, or seconds since 1970.")
@click.option(
    "--user",
    metavar="NAME",
    help="Show only the calls of this user, or with this user's input.",
    shell_complete=completion.users,
)
@row_filter_option("who", "address", "call", "subject", "result")
@format_option
@quiet_option("Print only the subjects.")
@with_session
async def audit(
    session: Session, since: str | None, user: str | None, form: str | None, filters: Filters, quiet: bool
) -> None:
    """Show which user changed what, and which calls were refused: the latest 10,000 of each, oldest first.

    "root" is a client of a machine's local socket. The machine's address is shown unless it is the leader.
    The field Via names a webhook that made the call, or the operators whose secrets or configs a deploy used.
    """
    request = ListAuditRequest(user=user or "")
    if since is not None:
        now = wall_time()
        request.since.CopyFrom(read_flag("since", lambda text: parse_since(text, now), since))
    in_words = is_for_people()
    rows = [
        {
            "Time": f"{record.at.ToDatetime():%Y-%m-%dT%H:%M:%SZ}",
            "Who": record.who,
            "Address": record.address,
            "Call": record.call,
            "Subject": record.subject,
            "Result": record.error or "done",
            "Changes": "; ".join(map(change_text, record.changes)),
            "Via": via(record),
            **({"Action": action(record)} if in_words else {}),
        }
        for record in (await session.audit.ListAudit(request)).records
    ]
    shown = filters.rows(rows)
    columns = [*(_TERMINAL_COLUMNS if in_words else _COLUMNS)]
    if in_words and any(row["Via"] for row in shown):
        columns.append(Column("Via", "VIA"))
    elif form in (None, "", "table"):
        # Scripts read this table, so it gets no further column.
        shown = [{**row, "Changes": _changes_with_via(row)} for row in shown]
    print_rows(columns, shown, form, quiet, {"Via": "VIA"}, key="Subject")


def _changes_with_via(row: Mapping[str, str]) -> str:
    return "; ".join(filter(None, (row["Changes"], row["Via"] and f"via: {row['Via']}")))
