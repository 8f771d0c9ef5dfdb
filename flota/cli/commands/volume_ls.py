"""`flota volume ls` and `inspect`, for the volumes of all nodes."""

from collections.abc import Mapping
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import filter_option, format_option, inspect_format_option, quiet_option
from flota.cli.groups import Command
from flota.cli.inspection import inspect_each
from flota.cli.volumes import homes as volume_homes
from flota.cli.volumes.options import node_option
from flota.client import lookup
from flota.client.errors import Missing, not_found
from flota.client.text.formatting import labels_text, natural, suggestion
from flota.specs.docker_api.filters import Table
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.output.sizes import listed_size
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, reads, reads_unless
lazy from flota.cli.arguments.object_filters import matching_names, without_invalid_patterns
lazy from flota.cli.volumes import actions as volumes
lazy from flota.cli.volumes.actions import Placed
lazy from flota.specs.docker_api.swarm_filters import VOLUMES
lazy from flota.specs.docker_api.values import iso_time
lazy from flota.v1.types_pb2 import Volume

_FILTERS = ("name", "label", "driver", "node", "dangling")
_COLUMNS = (Column("Driver", "DRIVER"), Column("Name", "VOLUME NAME"), Column("Node", "NODE"))
# Shown only if a listed volume has a home (the node that holds a single-writer volume's data).
_OF_HOMES = (Column("Home", "HOME"), Column("Copies", "COPIES"))
# Shown only during a transfer. It is no part of Copies, in which scripts look for a node to learn that it has a copy.
_PROGRESS = Column("Progress", "PROGRESS")
# Output fields that only the volume's node can supply. Size is another such field, and is handled separately.
_ASKED = ("Mountpoint", "Links")
_MORE = {"Labels": "LABELS", "Mountpoint": "MOUNTPOINT", "Scope": "SCOPE", "Size": "SIZE", "Links": "LINKS"}
_MORE |= {"Home": "HOME", "Copies": "COPIES", "Progress": "PROGRESS"}
# Timeouts in seconds for requests to the managers, in commands that also work without them.
_LOCAL_TIMEOUT, _INSPECT_TIMEOUT = 2.0, 10.0


@click.command(
    cls=Command,
    examples=[
        "flota volume ls",
        "flota volume ls --filter node=w1",
        "flota volume ls --filter dangling=true",
        "flota volume ls --format 'table {{.Name}}\\t{{.Node}}\\t{{.Size}}\\t{{.Links}}'",
    ],
)
@click.option("--here", is_flag=True, help="List only this node's volumes; needs no manager.")
@node_option("Only this node's volumes.")
@filter_option(*_FILTERS)
@format_option
@quiet_option("Print only names.")
@reads_unless("filters", "form")
async def ls(session: Session, here: bool, node: str, filters: tuple[str, ...], form: str | None, quiet: bool) -> None:
    """List the named volumes of all nodes; on a worker, only its own.

    HOME is the node that holds a single-writer volume. COPIES lists the nodes that have a copy, with each copy's age.
    PROGRESS appears during a sync or move on a slow line.

    Sizes, links and mountpoints in --format, and --filter dangling, need data from the nodes themselves. For an
    unreachable node, these fields show N/A and no volume passes that filter.
    """
    if here and node:
        raise BadFlag("--here cannot be combined with --node")
    wanted = Filters(filters, _FILTERS)
    wanted.flag("dangling")
    wanted = without_invalid_patterns(wanted)
    sizes = form is not None and "Size" in form
    ask = sizes or bool(wanted.get("dangling")) or (form is not None and any(word in form for word in _ASKED))
    if here:
        listed = _candidates(await volumes.of_this_node(session, sizes), wanted)
    else:
        node_id = (await lookup.node(session, node)).id if node else ""
        listed = [one for one in await volumes.of_all_nodes(session) if not node_id or one.node_id == node_id]
        listed = _candidates(listed, wanted)
        if ask:
            # A node answers with all its volumes, and with newer labels than it has reported.
            listed = _candidates(await volumes.asked_of(session, listed, sizes), wanted)
    found = listed
    if "dangling" in wanted:
        found = [one for one in listed if one.asked and VOLUMES["dangling"](wanted, one.volume)]
    found.sort(key=lambda one: (natural(one.volume.name), natural(one.node)))
    if quiet and form is None:
        for name in dict.fromkeys(one.volume.name for one in found):
            echo(name)
        return
    homes = await volume_homes.homes(session, limit=_LOCAL_TIMEOUT if here else None)
    rows = [{**_row(one), **homes.columns(one.volume.name, one.node)} for one in found]
    columns: tuple[Column, ...] = (*_COLUMNS, *_OF_HOMES) if any(row["Home"] for row in rows) else _COLUMNS
    if any(row["Progress"] for row in rows):
        columns = (*columns, _PROGRESS)
    print_rows(columns, rows, form, more_headers=_MORE, labels=[one.volume.labels for one in found])


def _candidates(listed: list[Placed], wanted: Filters) -> list[Placed]:
    """Return the volumes that pass the filters that need only the managers' data. Raises BadFlag."""
    table: Table[Placed] = {
        "driver": lambda values, one: VOLUMES["driver"](values, one.volume),
        "label": lambda values, one: VOLUMES["label"](values, one.volume),
        "name": lambda values, one: VOLUMES["name"](values, one.volume),
        "node": lambda values, one: values.is_word("node", one.node),
    }
    return matching_names(table, wanted, listed, Placed(Volume(), "", ""), lambda one: one.volume.name, by_prefix=False)


def _row(one: Placed) -> Mapping[str, str]:
    volume = one.volume
    return {
        "Driver": volume.driver,
        "Name": volume.name,
        "Node": one.node,
        "Labels": labels_text(volume.labels),
        "Mountpoint": volume.mountpoint if one.asked else "N/A",
        "Scope": "local",
        "Size": listed_size(volume.size_bytes) if one.asked and volume.size_bytes >= 0 else "N/A",
        "Links": str(len(volume.task_ids)) if one.asked else "N/A",
    }


@click.command(
    cls=Command,
    examples=[
        "flota volume inspect data",
        "flota volume inspect --node w1 data",
        "flota volume inspect --format '{{.Node}}' data",
    ],
)
@node_option()
@inspect_format_option
@click.argument("names", nargs=-1, required=True, metavar="VOLUME...", shell_complete=completion.volumes)
@reads
async def inspect(session: Session, names: tuple[str, ...], form: str | None, node: str) -> None:
    """Show volumes as JSON in the format of Docker's API. This node's volume is preferred to another node's."""
    node_id = (await lookup.node(session, node)).id if node else ""

    async def find(session: Session, name: str) -> Placed:
        try:
            return await _find(session, name, node_id)
        except Missing:
            # The node that held the volume has lost it, or was removed. Show a copy of the volume instead.
            if node_id or not homes.has_copies(name):
                raise
            return await _find(session, f"{name}.copy", "")

    homes = await volume_homes.homes(session, *names, limit=_INSPECT_TIMEOUT)

    def shape(one: Placed) -> dict[str, Any]:
        return _shape(one) | homes.shape(one.volume.name, one.node)

    await inspect_each(session, "volume", names, find, shape, form)


async def _find(session: Session, name: str, node_id: str) -> Placed:
    """Find the volume on `node_id`. Without a node, prefer this node's volume, then the first on any node."""
    if not node_id and session.one_node:
        for one in await volumes.of_this_node(session, True, name):
            return one
    listed = await volumes.of_all_nodes(session)
    reported = [one for one in listed if one.volume.name == name]
    for one in reported:
        if not node_id or one.node_id == node_id:
            for answered in await volumes.asked_of(session, [one], True, name):
                return answered
    where = ", ".join(one.node for one in reported)
    remark = f" (it is on {where})" if where else suggestion(name, (one.volume.name for one in listed))
    raise Missing(not_found("volume", name, remark))


def _shape(one: Placed) -> dict[str, Any]:
    """Return the volume in the format of Docker's GET /volumes/{name}."""
    volume = one.volume
    shape: dict[str, Any] = {
        "Name": volume.name,
        "Driver": volume.driver,
        "Mountpoint": volume.mountpoint,
        "CreatedAt": iso_time(volume.created_at),
        "Labels": dict(volume.labels),
        "Options": dict(volume.options),
        "Scope": "local",
        "Node": one.node,
    }
    if volume.trouble:
        shape["Status"] = {"Error": volume.trouble}
    if one.asked:
        shape["UsageData"] = {"Size": volume.size_bytes, "RefCount": len(volume.task_ids)}
        shape["Tasks"] = list(volume.task_ids)
    if volume.services:
        shape["Services"] = list(volume.services)
    return shape
