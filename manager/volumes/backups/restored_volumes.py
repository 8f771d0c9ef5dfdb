"""A restore under a free name: the checks before it, and the home that the new volume gets after it."""

import copy
from collections.abc import Sequence

from flota.manager.homes.placement import home_writes, homes
from flota.manager.homes.states import lineages
from flota.manager.homes.states.reports import wait_for_report
from flota.manager.store import ReadTables, Store, Transaction
from flota.rpc.errors import AlreadyExists, Unavailable
from flota.specs.messages.diagnostics import mention
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node

# The timeout in seconds for a node to report a restored volume.
_REPORT_TIMEOUT = 60.0


async def until_reported(store: Store, name: str, node: Node) -> None:
    """Wait until the node reports the volume. A task placed earlier would get an empty volume on another node."""

    def is_reported() -> bool:
        return any(holder.id == node.id for holder in store.nodes.by("volume", name))

    if not await wait_for_report(store, is_reported, _REPORT_TIMEOUT):
        raise Unavailable(
            f"volume {name} is restored on {node.description.hostname}, which has not reported it yet: "
            "use it only when " + mention("volume ls") + " shows it"
        )


def check_restorable(tables: ReadTables, name: str) -> None:
    """Raise AlreadyExists if a volume of this name, or a copy of it, is in the way of a restore."""
    _check_free(tables, name)
    _check_no_copy(tables, name)


def _check_free(tables: ReadTables, name: str, but: str = "") -> None:
    """Raise AlreadyExists if a node other than `but` has, or is about to have, a volume of this name.

    Removed nodes do not count.
    """
    kept = (home.node_id for home in tables.volume_homes.by("name", name) if not homes.is_missing(home, tables))
    for node in [*tables.nodes.by("volume", name), *filter(None, map(tables.nodes.get, kept))]:
        if node.id != but:
            raise AlreadyExists(
                f"volume {name} exists on {node.description.hostname}, and a restore replaces nothing: "
                "choose another name, or first remove that volume or its lost node"
            )


def _check_no_copy(tables: ReadTables, name: str) -> None:
    """Raise AlreadyExists if the lost volume has a copy.

    The copy is probably newer than the backup, and the restored volume's sync cycles would overwrite it.
    """
    for node in tables.nodes.by("volume", f"{name}.copy") if tables.volume_homes.by("name", name) else ():
        raise AlreadyExists(
            f"volume {name} has a copy on {node.description.hostname}: go on from it with "
            + mention("volume promote", name)
            + " (then --in-place can restore a backup), or restore under another name"
        )


def take_homes(tx: Transaction, names: Sequence[str], node: Node) -> None:
    """Make the node the home of all the volumes atomically, so that a waiting task gets all of them at once."""
    for name in names:
        _take_home(tx, name, node)


def _take_home(tx: Transaction, name: str, node: Node) -> None:
    """Make the node the restored volume's home, with a new epoch. Tasks that wait for the lost volume then use it."""
    try:
        _check_free(tx, name, but=node.id)
    except AlreadyExists:
        raise AlreadyExists(
            f"volume {name} is restored on {node.description.hostname}, but meanwhile another node has got one of "
            "that name, which tasks may use instead: see " + mention("volume ls")
        ) from None
    stored = tx.volume_homes.by("name", name)
    reported = (tx.nodes.get(node.id) or node).description.volumes
    if not stored and not any(one.name == name and one.options for one in reported):
        # Create a home, without which the volume could not move to a node that may run its service. A volume with
        # driver options never moves.
        tx.create(home_writes.first_home(name, node, tx))
    for home in stored:
        changed = copy.deepcopy(home)
        # Raise the epoch even on the same node, so that copies of the former data count as older.
        changed.epoch += 1
        changed.node_id, changed.hostname = node.id, node_name(node)
        lineages.take(changed, tx)
        tx.update(changed)
