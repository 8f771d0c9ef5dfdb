"""`flota notify`: manages the receivers of the swarm's notifications and heartbeats."""

import sys

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import format_option, quiet_option, row_filter_option
from flota.cli.completion import one_of
from flota.cli.groups import Command, Group, Lazy
from flota.client.text.formatting import since
from flota.specs.messages.notifications import CHOICES, DEPLOYED, HEARTBEAT, TOPICS, status_text, topics_text
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, with_session
lazy from flota.v1.notifications_pb2 import (
    CreateNotifierRequest,
    ListNotifiersRequest,
    Notifier,
    RemoveNotifierRequest,
    TestNotifierRequest,
)

_LAZY = {
    "add": Lazy("flota.cli.commands.notify", "add", "Send notifications to a URL"),
    "heartbeat": Lazy("flota.cli.commands.notify", "heartbeat", "Call a URL every minute while the swarm has a quorum"),
    "ls": Lazy("flota.cli.commands.notify", "ls", "List the notifiers"),
    "alerts": Lazy("flota.cli.commands.notify", "alerts", "List unresolved alerts"),
    "test": Lazy("flota.cli.commands.notify", "test", "Send a test message"),
    "rm": Lazy("flota.cli.commands.notify", "rm", "Remove notifiers"),
}
# Larger than any URL that the managers accept.
_MAX_READ = 1 << 16


@click.group(cls=Group, lazy=_LAZY)
def notify() -> None:
    """Send notifications of problems to chat, mail, a pager or a webhook."""


@click.command(
    cls=Command,
    examples=[
        "flota notify add ntfys://ntfy.example.com/swarm",
        "flota notify add --name pager --on node,disk jsons://hooks.example.com/flota",
        "flota notify add --on all,deployed ntfys://ntfy.example.com/team",
        "flota notify add - < slack-url.txt",
    ],
)
@click.option("--name", default="", metavar="NAME", help="Name of the notifier (default: the URL's scheme).")
@click.option(
    "--on",
    multiple=True,
    metavar="TOPIC,…",
    help=f"Topics to report: {', '.join(TOPICS)} (all). {DEPLOYED} adds successful deploys.",
    shell_complete=one_of(CHOICES),
)
@click.argument("url")
@with_session
async def add(session: Session, url: str, name: str, on: tuple[str, ...]) -> None:
    """Report each problem to URL when it begins and when it ends. - reads the URL from standard input.

    URL uses Apprise's syntax. It is stored as a secret and never shown.
    """
    echo(await _create(session, name, url, [topic.strip() for given in on for topic in given.split(",")]))


@click.command(cls=Command, examples=["flota notify heartbeat - < ping-url.txt"])
@click.option("--name", default="", metavar="NAME", help="Name of the heartbeat (default: heartbeat).")
@click.argument("url")
@with_session
async def heartbeat(session: Session, url: str, name: str) -> None:
    """Have the leader send a GET request to URL every minute while it has a quorum. - reads it from standard input.

    A monitoring service such as healthchecks.io alerts you when the requests stop. The URL is stored as a secret, and
    never shown. `notify ls`, `notify test` and `notify rm` treat a heartbeat like a notifier.
    """
    echo(await _create(session, name, url, [HEARTBEAT]))


async def _create(session: Session, name: str, url: str, topics: list[str]) -> str:
    url = (sys.stdin.buffer.read(_MAX_READ).decode(errors="replace") if url == "-" else url).strip()
    made = await session.control.CreateNotifier(CreateNotifierRequest(name=name, url=url, topics=topics))
    return made.notifier.name


async def _listed(session: Session) -> list[Notifier]:
    return sorted((await session.control.ListNotifiers(ListNotifiersRequest())).notifiers, key=lambda one: one.name)


@click.command(cls=Command, examples=["flota notify ls"])
@row_filter_option("name", "on", "status")
@format_option
@quiet_option("Print only the names.")
@with_session
async def ls(session: Session, form: str | None, quiet: bool, filters: Filters) -> None:
    """List the notifiers, and whether their messages are delivered."""
    columns = [Column(title.title().replace(" ", ""), title) for title in ("NAME", "URL", "ON", "LAST SENT", "STATUS")]
    rows = [
        {
            "Name": one.name,
            "Url": f"{one.scheme}://…",
            "On": topics_text(one),
            "LastSent": since(one.sent_at) if one.HasField("sent_at") else "never",
            "Status": status_text(one),
        }
        for one in await _listed(session)
    ]
    print_rows(columns, filters.rows(rows), form, quiet, key="Name")


@click.command(cls=Command, examples=["flota notify alerts"])
@row_filter_option("id", "topic")
@format_option
@quiet_option()
@with_session
async def alerts(session: Session, form: str | None, filters: Filters, quiet: bool) -> None:
    """List the unresolved alerts that were sent to any notifier, oldest first."""
    reported = {key: alert for one in await _listed(session) for key, alert in one.alerts.items() if alert.reported}
    rows = [
        {"ID": key, "Topic": key.partition("/")[0], "Since": since(alert.since), "Text": alert.text}
        for key, alert in sorted(reported.items(), key=lambda item: (item[1].since.seconds, item[0]))
    ]
    print_rows(
        [Column(field, field.upper()) for field in ("Topic", "Since", "Text")],
        filters.rows(rows),
        form,
        quiet,
        {"ID": "ID"},
    )


@click.command(cls=Command, examples=["flota notify test slack"])
@click.argument("name", shell_complete=completion.notifiers)
@with_session
async def test(session: Session, name: str) -> None:
    """Have the leader send a message to the notifier NAME now. Fails if it is not delivered."""
    await session.control.TestNotifier(TestNotifierRequest(name=name))
    echo(name)


@click.command(cls=Command, examples=["flota notify rm slack"])
@click.argument("names", nargs=-1, required=True, metavar="NAME...", shell_complete=completion.notifiers)
@with_session
async def rm(session: Session, names: tuple[str, ...]) -> None:
    """Remove notifiers, and the secrets with their URLs."""
    for name in names:
        await session.control.RemoveNotifier(RemoveNotifierRequest(name=name))
        echo(name)
