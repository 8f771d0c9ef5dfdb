"""`flota upgrade`: upgrades all nodes to another release of flota, one after the other."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from flota.cli.failures import BadFlag, CommandFailed
from flota.cli.groups import Command
from flota.cli.options import format_option
from flota.cli.session import Session, talks

if TYPE_CHECKING:
    from flota.cli.upgrade_plan import Picture

_BACKUPS = Path("/var/backups/flota")


def _seconds(ctx: click.Context, param: click.Parameter, text: str) -> float:
    from flota.cli.service.scalars import read_flag
    from flota.specs.syntax.units import NANO, parse_duration

    nanoseconds: int = read_flag("timeout", parse_duration, text)
    return nanoseconds / NANO


@click.command(
    cls=Command,
    examples=[
        "flota upgrade --check          # which node runs what, and what would happen",
        "flota upgrade                  # to what the nodes' package sources offer",
        "flota upgrade --to 0.1.0       # also back to an older release",
    ],
)
@click.option(
    "--check",
    is_flag=True,
    help="Look for new releases and show which node would be upgraded when, without changing anything.",
)
@click.option(
    "--to",
    "version",
    metavar="VERSION",
    default="",
    help="Release to install (default: the one the package sources offer).",
)
@click.option(
    "--backup",
    type=click.Path(dir_okay=False, path_type=Path),
    help=f"File for the backup that is made first (default: a new file in {_BACKUPS}).",
)
@click.option(
    "--timeout",
    "patience",
    default="10m",
    show_default=True,
    metavar="DURATION",
    callback=_seconds,
    help="Stop when a node is not ready again after so long.",
)
@format_option
@talks
async def upgrade(
    session: Session, check: bool, version: str, backup: Path | None, patience: float, form: str | None
) -> None:
    """Upgrade flota on all nodes, one after the other: workers, then managers, the leader last.

    Each node installs the release with apt from its own package sources; containers keep running. The upgrade continues
    with the next node once this one is Ready, its manager has caught up and all services have their tasks. It stops at
    the first node where that fails, and says how to go back.
    """
    import asyncio

    from flota.cli.commands.backup import save
    from flota.cli.upgrade_plan import Plan, hindrance, in_order, name_of
    from flota.cli.upgrade_run import RealSwarm, Stopped, carry_out

    if form and not check:
        raise BadFlag("--format is for --check only")
    swarm = RealSwarm(session)
    picture = await swarm.survey()
    target = version or _offered(picture)
    nodes = in_order(picture.nodes)
    hindrances = {node.id: hindrance(node, picture.releases.get(node.id), target) for node in nodes}
    due = [node for node in nodes if not hindrances[node.id] and picture.releases[node.id].running != target]
    if check:
        _print_check(picture, [node.id for node in due], hindrances, target, form)
        return
    if not target:
        raise CommandFailed("no node's package sources offer flota (details: flota upgrade --check)")
    left = [node for node in nodes if hindrances[node.id]]
    for node in left:
        click.echo(f"flota: warning: {name_of(node)} is left out: {hindrances[node.id]}", err=True)
    if due:
        file = backup or _new_backup(target)
        await save(session, file)
        former = {node.id: picture.releases[node.id].running for node in due}
        try:
            await carry_out(Plan(target, former, patience), swarm)
        except Stopped as stop:
            click.echo(_way_back(name_of(stop.node), former.get(stop.node.id, ""), file), err=True)
            raise
        except asyncio.CancelledError:
            click.echo("A node that has begun goes on by itself; `flota upgrade` takes up the rest.", err=True)
            raise
    if left:
        raise CommandFailed(f"{len(left)} of {len(nodes)} nodes could not be upgraded to flota {target}")
    click.echo(f"All {len(nodes)} nodes run flota {target}.")


def _offered(picture: Picture) -> str:
    """The release in the nodes' package sources; empty when they have none. Raises CommandFailed."""
    from flota.cli.upgrade_plan import offered

    versions = offered(picture.releases.values())
    if len(versions) > 1:
        raise CommandFailed(f"nodes are offered several releases, {' and '.join(versions)}: choose one with --to")
    return versions[0] if versions else ""


def _print_check(
    picture: Picture, due: Sequence[str], hindrances: Mapping[str, str], target: str, form: str | None
) -> None:
    from flota.cli.output.tables import Column, print_rows
    from flota.cli.upgrade_plan import in_order, is_manager, name_of
    from flota.v1.upgrades_pb2 import NodeRelease

    rows = []
    for node in in_order(picture.nodes):
        release = picture.releases.get(node.id, NodeRelease())
        what = hindrances[node.id] or (f"gets {target}" if node.id in due else "nothing to do")
        if release.warning:
            what += f" (what it is offered may be old: {release.warning})"
        rows.append(
            {
                "Turn": due.index(node.id) + 1 if node.id in due else "",
                "Node": name_of(node),
                "Role": "leader" if node.manager_status.leader else "manager" if is_manager(node) else "worker",
                "Version": release.running or node.description.engine.version,
                "Offered": release.offered,
                "Due": what,
            }
        )
    columns = [Column(name, name.upper()) for name in ("Turn", "Node", "Role", "Version", "Offered", "Due")]
    print_rows(columns, rows, form, key="Node")


def _new_backup(target: str) -> Path:
    """The name of a new backup file. Raises CommandFailed."""
    try:
        _BACKUPS.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise CommandFailed(f"cannot make {_BACKUPS} for the backup: {error.strerror} (--backup FILE)") from None
    return _BACKUPS / f"{datetime.now().astimezone():%Y-%m-%d-%H%M%S}-before-{target}"


def _way_back(node: str, former: str, backup: Path) -> str:
    """Instructions for the user after a stopped upgrade."""
    return "\n".join(
        (
            "Nodes whose turn had not come are as they were, and containers run on.",
            f"  Look, on {node}:     journalctl -u flota -u flota-upgrade; cat /var/lib/flota/upgrade/log",
            "  Go on:            flota upgrade",
            f"  Go back, on {node}:  apt install --allow-downgrades flota={former}",
            f"  Go back, all:     flota upgrade --to {former}",
            f"  Backup:           {os.path.abspath(backup)}",
        )
    )
