"""Compares a stored plan with the data on the nodes that have joined, and asks the user about conflicts."""

import copy
from collections.abc import Iterator, Mapping, Sequence

import click

from flota.admin.recovery.backup_selection import choose_sources, full_name, is_needed
from flota.admin.recovery.catalog import Catalog
from flota.client.session import Session
from flota.specs.nodes.node_names import node_name
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.v1.backups_pb2 import PlanRecoveryRequest
from flota.v1.control_pb2 import ListNodesRequest
from flota.v1.recovery_pb2 import LostVolume, Recovery


async def settle(session: Session, recovery: Recovery, catalog: Catalog, may_ask: bool) -> Recovery:
    """Choose and store the source of each volume that is not restored yet."""
    catalog.nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    planned = {f"{one.volume.name}.copy" for one in recovery.volumes}
    for node in () if recovery.started else catalog.nodes:
        for name in sorted({one.name for one in node.description.volumes if one.is_copy} - planned):
            echo(f"Warning: {node_name(node)} has {name}, of a volume that the swarm's backup lacks", err=True)
    recovery = await session.recoveries.PlanRecovery(PlanRecoveryRequest(choices=changes(recovery, catalog, {})))
    for index in range(len(recovery.volumes) if may_ask else 0):
        while choices := ask(recovery.volumes[index], recovery, catalog):
            recovery = await session.recoveries.PlanRecovery(PlanRecoveryRequest(choices=choices))
    for warning in displaced(recovery, catalog):
        echo(f"Warning: {warning}", err=True)
    return recovery


def displaced(recovery: Recovery, catalog: Catalog) -> Iterator[str]:
    """Describe the volumes that will be renamed because the recovery uses another node's volume or copy instead."""
    for volume in (one for one in recovery.volumes if one.holder_id and not (one.done or one.per_node)):
        name = volume.volume.name
        for node, other in catalog.survivors(name):
            if node.id != volume.holder_id and not other.is_copy:
                yield f"{node_name(node)} has another volume {name}, which is not used: it is kept as {name}.diverged-*"


def changes(recovery: Recovery, catalog: Catalog, asked: Mapping[str, Sequence[str]]) -> dict[int, LostVolume]:
    """Return the volumes that `choose_sources` would change, by index. Raises BadFlag."""
    changed = copy.deepcopy(recovery)
    choose_sources(changed, catalog, asked)
    return {index: one for index, one in enumerate(changed.volumes) if one != recovery.volumes[index]}


def ask(volume: LostVolume, recovery: Recovery, catalog: Catalog) -> dict[int, LostVolume]:
    """Prompt for the source of a volume that has none. Return the changed volumes, or {} if the user skips it."""
    if volume.source or not is_needed(volume):
        return {}
    name = full_name(volume, recovery)
    echo(f"Volume {name}: {volume.problem}. Press Enter to decide later.", err=True)
    while word := click.prompt(f"--volume {name}", default="", show_default=False, prompt_suffix="=", err=True):
        try:
            return changes(recovery, catalog, {name: [word.rpartition("=")[2].strip()]})
        except BadFlag as error:
            echo(str(error), err=True)
    return {}
