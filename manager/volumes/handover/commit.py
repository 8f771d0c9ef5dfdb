"""The write that ends a handover. Pure."""

import copy

from flota.manager.store import Transaction
from flota.manager.volumes.handover.readers import replace_readers
from flota.v1.objects_pb2 import VolumeHome


def hand_over(tx: Transaction, home: VolumeHome, node_id: str, hostname: str, why: str, now: float) -> None:
    """Store `home` on the node that has adopted the volume. The next epoch fences the former home."""
    changed = copy.deepcopy(home)
    changed.node_id = node_id
    changed.hostname = hostname
    changed.epoch += 1
    del changed.copies[:]
    changed.copies.extend(other for other in home.copies if other.node_id != node_id)
    tx.update(changed)
    replace_readers(tx, node_id, [home.name], why, now)
