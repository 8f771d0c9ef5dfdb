"""`flota volume create --accept`: accepts a node's current data as the volume, in place of data that is lost.

It also settles a failed write. The node does that.
"""

import copy

from flota.manager.homes.placement import home_writes, homes
from flota.manager.homes.placement.users import is_written_alone, services_naming
from flota.manager.homes.states import failed_writes, lineages
from flota.manager.homes.states.reports import wait_for_report
from flota.manager.store import ReadTables, Store, Transaction
from flota.manager.volumes.commands import data_nodes
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.objects_pb2 import VolumeHome
from flota.v1.types_pb2 import Volume

# The timeout in seconds for a node to report an accepted volume.
_REPORT_TIMEOUT = 30.0


def only_settles(name: str, node_id: str, tables: ReadTables) -> bool:
    """Whether `--accept` only settles a failed write, on a node that is not the home and is not to become it."""
    volume = lineages.reported(data_nodes.requested(node_id, tables), name)
    if volume is None or not failed_writes.is_suspect(volume) or volume.storage_fault or volume.last_refusal:
        return False
    stored = tables.volume_homes.by("name", name)
    return not stored or (all(home.node_id != node_id for home in stored) and _intact_home(name, tables) is not None)


def makes_home(name: str, node_id: str, tables: ReadTables) -> bool:
    """Whether `--accept` makes the node the volume's home.

    False if another node is the home, or if the volume has no single writer.
    """
    if stored := tables.volume_homes.by("name", name):
        return any(home.node_id == node_id for home in stored) or _intact_home(name, tables) is None
    if not (users := services_naming({name}, tables.services, tables.nodes.get(node_id)).get(name)):
        return True
    return any(is_written_alone(name, user) for user in map(tables.services.by_name, users) if user is not None)


def is_needed(name: str, node_id: str, tables: ReadTables) -> bool:
    """Whether the managers know of a reason to give the node's volume a new identity.

    Raises NotFound, FailedPrecondition (another node may still have the data).
    """
    node = data_nodes.requested(node_id, tables)
    volume = lineages.reported(node, name)
    if volume is not None and (volume.storage_fault or volume.last_refusal):
        return True
    if own := next((home for home in tables.volume_homes.by("name", name) if home.node_id == node_id), None):
        return bool(own.later_states) or not lineages.has_volume(own, node)
    if home := _intact_home(name, tables):
        raise FailedPrecondition(
            f"volume {name} is on {home.hostname}: use `flota volume move`, or first remove it or that node"
        )
    return makes_home(name, node_id, tables)


def _intact_home(name: str, tables: ReadTables) -> VolumeHome | None:
    """A home whose node is in the swarm and may have the data."""
    stored = (home for home in tables.volume_homes.by("name", name) if tables.nodes.get(home.node_id) is not None)
    return next((home for home in stored if not homes.is_missing(home, tables)), None)


async def complete(store: Store, node_id: str, volume: Volume) -> None:
    """Make the node the home of the volume that it has accepted. Raises FlotaError, StoreError."""

    def is_reported() -> bool:
        found = lineages.reported(data_nodes.requested(node_id, store), volume.name)
        return found is not None and found.created_at == volume.created_at

    if not await wait_for_report(store, is_reported, _REPORT_TIMEOUT):
        raise Unavailable(f"the node has not reported volume {volume.name}: run the command again")
    if not volume.options:
        await store.update(lambda tx: _take_home(tx, volume.name, node_id))


def _take_home(tx: Transaction, name: str, node_id: str) -> None:
    # Raises if the former home has returned meanwhile.
    is_needed(name, node_id, tx)
    node, stored = data_nodes.requested(node_id, tx), tx.volume_homes.by("name", name)
    for home in [one for one in stored if one.node_id == node_id] or stored or [home_writes.first_home(name, node, tx)]:
        changed = copy.deepcopy(home)
        home_writes.place(changed, node)
        lineages.take(changed, tx)
        (tx.update if stored else tx.create)(changed)
