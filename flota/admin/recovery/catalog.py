"""The data that a lost swarm has left behind: backups at its targets, and volumes and copies on nodes. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from flota.integrations.restic.snapshots import in_order
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.objects_pb2 import Node
from flota.v1.recovery_pb2 import LostVolume
from flota.v1.types_pb2 import Volume


class Found(NamedTuple):
    """A backup, and the name of its target."""

    target: str
    snapshot: BackupSnapshot


class Survivor(NamedTuple):
    """A volume or a copy, and the node of the new swarm that reports it."""

    node: Node
    volume: Volume


@dataclass
class Catalog:
    """The volume backups and the joined nodes that a recovery can get data from."""

    # By volume name: the backups (oldest first), and any repository read error.
    backups: dict[str, list[Found]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)
    # The read error of each unreadable target.
    lost_targets: dict[str, str] = field(default_factory=dict)
    # The nodes that have joined the new swarm.
    nodes: Sequence[Node] = ()

    def add(self, target: str, volume: str, snapshots: Sequence[BackupSnapshot], cluster_id: str) -> None:
        """Add a volume's backups, ignoring those of other swarms."""
        own = [Found(target, one) for one in snapshots if one.cluster_id == cluster_id]
        if found := [*self.backups.get(volume, []), *own]:
            targets = {one.snapshot.id: one.target for one in found}
            self.backups[volume] = [Found(targets[one.id], one) for one in in_order(each.snapshot for each in found)]

    def chosen(self, volume: LostVolume) -> BackupSnapshot | None:
        """The backup that the volume is restored from."""
        found = (one.snapshot for one in self.backups.get(volume.volume.name, []))
        return next((one for one in found if one.id == volume.snapshot_id), None)

    def survivors(self, name: str) -> list[Survivor]:
        """The volumes of this name and their copies, oldest state first."""
        found = [
            Survivor(node, one)
            for node in self.nodes
            for one in node.description.volumes
            if one.name == (f"{name}.copy" if one.is_copy else name)
        ]
        return sorted(found, key=_age)


def _age(survivor: Survivor) -> tuple[int, int, int, bool, str]:
    node, volume = survivor
    return volume.created_at.ToNanoseconds(), volume.epoch, volume.generation, not volume.is_copy, node.id
