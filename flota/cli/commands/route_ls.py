"""`flota route ls` and `route explain`."""

import click

from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import data_format_option, format_option, quiet_option, row_filter_option
from flota.cli.groups import Command
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, with_session
lazy from flota.cli.output import routes
lazy from flota.terminal.output.objects import print_data

_COLUMNS = tuple(Column(name, name.upper()) for name in ("Route", "Service", "Port", "Guards", "Certificate", "State"))


@click.command(cls=Command, examples=["flota route ls", "flota route ls --format '{{.Route}} {{.Router}} {{.Rule}}'"])
@row_filter_option("route", "service", "port", "state")
@format_option
@quiet_option("Print only hosts and paths.")
@with_session
async def ls(session: Session, form: str | None, quiet: bool, filters: Filters) -> None:
    """List the routes of all services. The reason why a route is closed goes to standard error."""
    listing = await routes.listing(session)
    rows = sorted(filters.rows(routes.rows(listing)), key=lambda row: (row["Route"], row["Service"], row["Router"]))
    if quiet and form is None:
        for place in dict.fromkeys(row["Route"] for row in rows):
            echo(place)
        return
    print_rows(_COLUMNS, rows, form, more_headers={"Router": "ROUTER", "Rule": "RULE"})
    for service, line in routes.problems(listing):
        echo(f"{service}: {line}", err=True)


@click.command(
    cls=Command,
    examples=[
        "flota route explain https://shop.example.com/admin",
        "flota route explain -X POST --client 10.0.0.7 -H 'X-Version: 2' shop.example.com/api",
    ],
)
@click.option("-X", "--method", default="GET", metavar="METHOD", help="The request's method.")
@click.option("-H", "--header", "headers", multiple=True, metavar="NAME:VALUE", help="A header; can be repeated.")
@click.option("--client", default="", metavar="ADDRESS", help="The client's address.")
@data_format_option
@click.argument("url")
@with_session
async def explain(
    session: Session, url: str, method: str, headers: tuple[str, ...], client: str, form: str | None
) -> None:
    """Show which service a request for URL would reach, through which guards, and with which certificate.

    It also shows missing tasks, a port on which no program listens, and why the last attempt to get the certificate
    failed. Without a scheme the URL is taken as https. The command fails if no route matches.
    """
    request = routes.request_of(url, method, headers, client)
    facts = await routes.explanation(session, request)
    if form:
        guards = [text for name, text in facts if name == "Guard"]
        print_data({name: text for name, text in facts if name != "Guard"} | {"Guards": guards}, form)
        return
    for name, text in facts:
        echo(f"{name + ':' if name else '':13}{text}")
