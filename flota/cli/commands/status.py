"""`flota status`."""

from __future__ import annotations

from typing import Any

import click

from flota.cli.arguments.options import inspect_format_option
from flota.cli.groups import Command
from flota.cli.session import Session, talks

# Lines of each list: together they fit one screen.
_MAX_STACKS, _MAX_PROBLEMS = 8, 10


@click.command(cls=Command, examples=["flota status", "flota status --format json | jq .Attention"])
@inspect_format_option
@click.option("-a", "--all", "everything", is_flag=True, help="Do not shorten the lists to one screen.")
@talks
async def status(session: Session, form: str | None, everything: bool) -> None:
    """Show the swarm on one screen, and what needs attention."""
    from flota.cli.output.objects import print_object
    from flota.cli.overview import overview

    shape = await overview(session)
    if form:
        print_object(shape, form)
    else:
        click.echo("\n".join(_lines(shape, everything)))


def _lines(shape: dict[str, Any], everything: bool) -> list[str]:
    from flota.cli.output.colours import painted
    from flota.cli.output.tables import align

    nodes, managers, services, tasks = (shape[key] for key in ("Nodes", "Managers", "Services", "Tasks"))
    leader = f", {managers['Leader']} leads" if managers["Leader"] else ", no leader"
    paused = f", {nodes['Unavailable']} drained or paused" if nodes["Unavailable"] else ""
    summary = [
        ["Swarm", f"{shape['ClusterID']} at {shape['Where']}"],
        ["Managers", f"{managers['Reachable']} of {managers['Total']} reachable{leader}"],
        ["Nodes", f"{nodes['Ready']} of {nodes['Total']} ready{paused}"],
        ["Services", f"{services['Total']}, with {tasks['Running']} of {tasks['Desired']} tasks running"],
        *([["Updating", ", ".join(services["Updating"])]] if services["Updating"] else []),
    ]
    lines = align(summary).splitlines()
    stacks, problems = shape["Stacks"], shape["Attention"]
    if stacks:
        shown = stacks if everything else stacks[:_MAX_STACKS]
        rows = [[one["Name"] or "(none)", str(one["Services"]), f"{one['Running']}/{one['Desired']}"] for one in shown]
        lines += ["", *align([["STACK", "SERVICES", "TASKS"], *rows]).splitlines(), *_more(stacks, shown)]
    if not problems:
        return [*lines, "", f"{painted('✓', 'green')} Nothing needs attention."]
    shown = problems if everything else problems[:_MAX_PROBLEMS]
    lines += ["", "Needs attention:"]
    lines += [f"{painted('!', 'yellow')} {one['What']}  → {one['Advice']}" for one in shown]
    return [*lines, *_more(problems, shown)]


def _more(things: list[Any], shown: list[Any]) -> list[str]:
    return [f"… and {len(things) - len(shown)} more (--all)"] if len(things) > len(shown) else []
