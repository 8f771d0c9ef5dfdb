"""Chooses the backup of each lost volume. Pure.

The newest complete backup is chosen unless it may hold less data than the swarm had. In that case the user decides.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from flota.base.restic.repository import in_order
from flota.cli.failures import BadFlag
from flota.cli.volumes.backups import described
from flota.specs.volumes.backup_status import has_shrunk
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.recovery_pb2 import LostVolume, Recovery

REPLACE = "replace"
_SOURCES = {"empty": LostVolume.SOURCE_EMPTY, "keep": LostVolume.SOURCE_EXISTING}


class Found(NamedTuple):
    """A backup, and the name of its target."""

    target: str
    snapshot: BackupSnapshot


@dataclass
class Catalog:
    """The swarm's backups by volume, and why some of a volume's backups cannot be read."""

    backups: dict[str, list[Found]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)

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


def full_name(volume: LostVolume, recovery: Recovery) -> str:
    """Return the volume's name: NAME, or NAME@NODE for a per-node volume."""
    hostname = next((one.hostname for one in recovery.nodes if one.id == volume.lost_node_id), "")
    return f"{volume.volume.name}@{hostname}" if volume.per_node and hostname else volume.volume.name


def unrestored_storage(volume: LostVolume) -> str:
    """Describe the initial content of an unrestored volume with a device, which flota neither reads nor empties."""
    device = volume.volume.options.get("device")
    is_unrestored = volume.source in (LostVolume.SOURCE_EMPTY, LostVolume.SOURCE_EXISTING)
    return f"starts with the files at {device}, if there are any" if device and is_unrestored else ""


def named(name: str, recovery: Recovery) -> list[int]:
    """Return the indices of the volumes that a `--volume` name matches."""
    return [index for index, one in enumerate(recovery.volumes) if name in (one.volume.name, full_name(one, recovery))]


def choose_sources(recovery: Recovery, catalog: Catalog, asked: Mapping[str, Sequence[str]]) -> None:
    """Set the source or the problem of each volume that has no source, or that `--volume` names. Raises BadFlag."""
    pairs = [(volume, _candidates(volume, recovery, catalog)) for volume in recovery.volumes]
    is_asked = [False] * len(pairs)
    for name, words in asked.items():
        if not (same := named(name, recovery)):
            raise BadFlag(f"invalid --volume {name!r}: the plan has no such volume")
        for word in (one for one in words if one != REPLACE):
            matches = [index for index in same if _apply(word, *_offered(name, *pairs[index], catalog), len(same) > 1)]
            if not matches and word not in _SOURCES:
                raise BadFlag(f"invalid --volume {name}={word}: allowed are empty, keep, replace and a backup's id")
            for index in matches:
                is_asked[index] = True
    asked_sets = {
        one.set_id for index, (volume, _) in enumerate(pairs) if is_asked[index] and (one := catalog.chosen(volume))
    }
    automatic = []
    for index, (volume, found) in enumerate(pairs):
        if is_asked[index]:
            continue
        if member := next((one for one in found if one.snapshot.set_id in asked_sets - {""}), None):
            _use(volume, member)
        elif volume.source != LostVolume.SOURCE_UNSPECIFIED:
            continue
        elif newer := _newer_of_unknown_node(volume, found, recovery, catalog):
            why = f"backup {described(newer)} is from {newer.node}, which may be its node under another hostname"
            _refuse(volume, why, name=full_name(volume, recovery))
        else:
            _choose_newest(volume, found, catalog)
            automatic.append(volume)
    # Repeat, because refusing one volume's backup leaves the rest of its backup set incomplete.
    while apart := [(one, other) for one in automatic if (other := _other_set(one, recovery, catalog))]:
        for volume, other in apart:
            _refuse(volume, f"its newest backup was taken with {other}, which is not restored from the same set")


def _candidates(volume: LostVolume, recovery: Recovery, catalog: Catalog) -> list[Found]:
    found = catalog.backups.get(volume.volume.name, [])
    hostname = next((one.hostname for one in recovery.nodes if one.id == volume.lost_node_id), "")
    return [one for one in found if one.snapshot.node == hostname] if volume.per_node and hostname else found


def _offered(name: str, volume: LostVolume, own: list[Found], catalog: Catalog) -> tuple[LostVolume, list[Found]]:
    """Return the backups that `name` may choose from. NAME@NODE gets all: the node may have had another hostname."""
    return volume, own if name == volume.volume.name else catalog.backups.get(volume.volume.name, [])


def _newer_of_unknown_node(
    volume: LostVolume, own: list[Found], recovery: Recovery, catalog: Catalog
) -> BackupSnapshot | None:
    """Return a backup from a hostname unknown to the swarm's backup, if it is newer than all of the volume's node.

    If an earlier recovery gave the node another hostname, its newest data may be stored under either one.
    """
    if not (volume.per_node and volume.lost_node_id):
        return None
    known = {one.hostname for one in recovery.nodes}
    latest = max((one.snapshot.time.ToNanoseconds() for one in own), default=0)
    backups = (one.snapshot for one in reversed(catalog.backups.get(volume.volume.name, [])))
    return next((one for one in backups if one.node not in known and one.time.ToNanoseconds() > latest), None)


def _apply(word: str, volume: LostVolume, found: list[Found], is_one_of_several: bool) -> bool:
    """Apply a `--volume` choice to the volume. Return whether it matched."""
    if word in _SOURCES:
        # For a per-node volume, discarding a backup requires the explicit NAME@NODE form.
        if is_one_of_several and (volume.done or (found and word == "empty")):
            return False
        volume.source, volume.problem, volume.target, volume.snapshot_id = _SOURCES[word], "", "", ""
        return True
    matches = [one for one in found if one.snapshot.id.startswith(word)]
    if len(matches) == 1:
        _use(volume, matches[0])
    return len(matches) == 1


def _use(volume: LostVolume, found: Found) -> None:
    volume.source, volume.problem = LostVolume.SOURCE_BACKUP, ""
    volume.target, volume.snapshot_id = found.target, found.snapshot.id


def _refuse(volume: LostVolume, why: str, allowed: str = "ID", name: str = "") -> None:
    volume.source, volume.target, volume.snapshot_id = LostVolume.SOURCE_UNSPECIFIED, "", ""
    volume.problem = f"{why}: decide with --volume {name or volume.volume.name}={allowed}"


def _choose_newest(volume: LostVolume, found: list[Found], catalog: Catalog) -> None:
    if error := catalog.errors.get(volume.volume.name):
        return _refuse(volume, f"its backups cannot be read ({error})", "ID" if found else "empty")
    if not found:
        return _refuse(volume, "it has no backup", "empty")
    complete = [one for one in found if _is_complete(one.snapshot, catalog)]
    if not complete:
        return _refuse(volume, f"the rest of the set of its backup {described(found[-1].snapshot)} is missing")
    newest = complete[-1].snapshot
    if newest.time.ToNanoseconds() < volume.last_backup_at.ToNanoseconds():
        missing = f"{volume.last_backup_at.ToDatetime():%Y-%m-%dT%H:%M:%SZ}"
        return _refuse(volume, f"its backup of {missing} is missing or incomplete, and {described(newest)} is older")
    replaced = [one.snapshot for one in complete if one.snapshot.origin != newest.origin][-1:]
    for earlier in [*replaced, *(one.snapshot for one in complete[-2:-1])]:
        if has_shrunk(earlier, newest):
            return _refuse(volume, f"its newest backup {described(newest)} is far smaller than {described(earlier)}")
    return _use(volume, complete[-1])


def _is_complete(snapshot: BackupSnapshot, catalog: Catalog) -> bool:
    """Whether all volumes of the snapshot's set were backed up. A node may have been lost in the middle."""
    others = (catalog.backups.get(name, []) for name in snapshot.other_volumes)
    return all(any(one.snapshot.set_id == snapshot.set_id for one in found) for found in others)


def _other_set(volume: LostVolume, recovery: Recovery, catalog: Catalog) -> str:
    """Return the name of a mounted volume of the same backup set that is not restored from that set, or ""."""
    if (snapshot := catalog.chosen(volume)) is None:
        return ""
    for other in recovery.volumes:
        is_member = other.volume.name in snapshot.other_volumes and other.lost_node_id == volume.lost_node_id
        if is_member and other.service_ids and (catalog.chosen(other) or BackupSnapshot()).set_id != snapshot.set_id:
            return other.volume.name
    return ""
