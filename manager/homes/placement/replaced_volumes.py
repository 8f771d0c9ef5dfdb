"""Finds the volumes that a user has replaced with one on another node, as with "start empty". Pure.

Such a volume keeps its name, so that `--accept` can go back to it. Until then no service mounts it.
"""

from collections.abc import Collection

from flota.manager.homes.placement.users import is_written_alone, mounts_of
from flota.manager.store import ReadTables
from flota.specs.volumes.volume_moves import is_unfinished
from flota.v1.objects_pb2 import Node, VolumeHome
from flota.v1.types_pb2 import OnLoss, Volume


def is_replaced(volume: Volume, node: Node, tables: ReadTables) -> bool:
    """Whether a user has replaced the node's volume with one on another node."""
    match tables.volume_homes.by("name", volume.name):
        case [home] if home.node_id != node.id and volume.created_at in home.replaced_created_at:
            return volume.created_at != home.lineage.created_at and is_bound(home, tables)
    return False


def removable(names: Collection[str], node: Node, tables: ReadTables) -> set[str]:
    """Return the node's replaced volumes that `volume rm` may remove, although a service mounts their name."""
    found = set()
    for volume in node.description.volumes:
        if volume.name in names and is_replaced(volume, node, tables):
            [home] = tables.volume_homes.by("name", volume.name)
            # A move may have given the name to other data since the node's last report.
            if not is_unfinished(home.move):
                found.add(volume.name)
    return found


def is_bound(home: VolumeHome, tables: ReadTables) -> bool:
    """Whether the volume's writers never use another node's volume of its name, as replicas and caches do."""
    writers = list(filter(None, map(tables.services.by_name, home.writers)))
    default = next((cluster.spec.volume_on_loss for cluster in tables.clusters), None)
    rules = [mount.volume_on_loss or default for writer in writers for mount in mounts_of(home.name, writer)]
    are_alone = all(is_written_alone(home.name, writer) for writer in writers)
    return bool(writers) and are_alone and OnLoss.ON_LOSS_EMPTY not in rules
