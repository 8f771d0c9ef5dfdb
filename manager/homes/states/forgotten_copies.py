"""Finds copies of a volume that has no home, as after `node rm` and `stack rm`, or in a new swarm. Pure."""

import copy

from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables, Transaction
from flota.specs.volumes.copies import is_copied
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import Mount


def holders(name: str, mount: Mount, tables: ReadTables) -> list[Node]:
    """Return the nodes with a copy of the volume, or nothing if the volume has a home or any node has the original."""
    if tables.volume_homes.by("name", name) or lineages.data_holders(name, tables):
        return []
    return [
        node
        for node in tables.nodes.by("volume", f"{name}.copy")
        for volume in node.description.volumes
        if volume.name == f"{name}.copy"
        and (volume.is_copy or is_copied(mount))
        and node.obsolete_copies.get(volume.name) != volume.created_at
    ]


def mark_obsolete(tx: Transaction, name: str) -> None:
    """Mark the copies of a volume that a user removed as obsolete, so that a new volume with its name starts empty."""
    for node in tx.nodes.by("volume", f"{name}.copy"):
        changed = copy.deepcopy(node)
        changed.ClearField("obsolete_copies")
        for volume in node.description.volumes:
            if volume.name == f"{name}.copy" or node.obsolete_copies.get(volume.name) == volume.created_at:
                changed.obsolete_copies[volume.name].CopyFrom(volume.created_at)
        tx.update(changed)
