"""Chooses the source of each lost volume: a backup, or the volume or its copy on a node that has survived. Pure.

The newest data that was in use is chosen. If the evidence does not show which that is, the user decides.
"""

from collections.abc import Mapping, Sequence

from flota.admin.recovery.catalog import Catalog, Found, Survivor
from flota.specs.nodes.node_names import node_name
from flota.specs.recovery import are_mounted_together, replacement_of
from flota.specs.volumes.backup_states import rival, without_former
from flota.specs.volumes.backup_status import has_shrunk
from flota.specs.volumes.lineage import created_at_of, difference, lineage_of
from flota.specs.volumes.states import Order, State, compare
from flota.terminal.failures import BadFlag
from flota.terminal.output.backups import described
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.recovery_pb2 import LostVolume, Recovery

REPLACE = "replace"
_SOURCES = {"empty": LostVolume.SOURCE_EMPTY, "keep": LostVolume.SOURCE_EXISTING, "copy": LostVolume.SOURCE_COPY}


def full_name(volume: LostVolume, recovery: Recovery) -> str:
    """Return the volume's name: NAME, or NAME@NODE for a per-node volume."""
    hostname = next((one.hostname for one in recovery.nodes if one.id == volume.lost_node_id), "")
    return f"{volume.volume.name}@{hostname}" if volume.per_node and hostname else volume.volume.name


def unrestored_storage(volume: LostVolume) -> str:
    """Describe what a volume with a `device` option will contain if it is not restored. Return "" for other volumes.

    flota neither reads nor empties the device, so the volume starts with the files that are already there.
    """
    device = volume.volume.options.get("device")
    is_unrestored = volume.source in (LostVolume.SOURCE_EMPTY, LostVolume.SOURCE_EXISTING)
    return f"starts with the files at {device}, if there are any" if device and is_unrestored else ""


def is_needed(volume: LostVolume) -> bool:
    """Whether the recovery needs the volume. A volume that had neither a service nor a backup is optional."""
    return bool(volume.source or volume.service_ids or volume.conflict or volume.HasField("last_backup_at"))


def named(name: str, recovery: Recovery) -> list[int]:
    """Return the indices of the volumes that a `--volume` name matches."""
    return [index for index, one in enumerate(recovery.volumes) if name in (one.volume.name, full_name(one, recovery))]


def choose_sources(recovery: Recovery, catalog: Catalog, asked: Mapping[str, Sequence[str]]) -> None:
    """Apply `--volume`, then give each undecided volume a source, or record why it has none. Raises BadFlag."""
    decided = {index for name, words in asked.items() for index in _decide(name, words, recovery, catalog)}
    if recovery.drill and decided:
        _require_backup_to_test(recovery, catalog)
    asked_sets = {one.set_id for index in decided if (one := catalog.chosen(recovery.volumes[index]))} - {""}
    automatic = []
    for index, volume in enumerate(recovery.volumes):
        found = _candidates(volume, recovery, catalog)
        if index not in decided and (member := next((one for one in found if one.snapshot.set_id in asked_sets), None)):
            _use(volume, member)
            volume.automatic = False
        elif volume.done or (volume.holder_id and volume.node_id):
            continue
        elif volume.automatic or not volume.source:
            volume.automatic = True
            _choose(volume, found, recovery, catalog)
            automatic.append(volume)
        elif volume.source == LostVolume.SOURCE_COPY:
            copies = [one.node.id for one in catalog.survivors(volume.volume.name) if one.volume.is_copy]
            volume.holder_id = copies[-1] if copies else ""
    # Repeat, because refusing one volume's source makes the volumes that were backed up with it inconsistent.
    while apart := [(one, why) for one in automatic if (why := _inconsistency(one, recovery, catalog))]:
        for volume, why in apart:
            name = full_name(volume, recovery)
            _refuse(volume, name, why, *(word for word, source in _SOURCES.items() if source == volume.source), "ID")


def do_without_lost_targets(recovery: Recovery, catalog: Catalog) -> None:
    """Plan each volume that has backups elsewhere without the targets that cannot be read now.

    The user agrees to that before the recovery begins. A target that fails later needs a decision for each volume.
    """
    for volume in recovery.volumes:
        if _candidates(volume, recovery, catalog):
            volume.targets[:] = [one for one in volume.targets if one not in catalog.lost_targets]


def untested(drill: Recovery) -> list[LostVolume]:
    """Return the volumes that a drill uses without restoring them."""
    return [one for one in drill.volumes if one.source in _SOURCES.values()]


def _require_backup_to_test(drill: Recovery, catalog: Catalog) -> None:
    """Raise BadFlag if the drill would reuse an earlier drill's volumes and restore no backup."""
    backed_up = [one for one in drill.volumes if one.volume.name in catalog.backups.keys() | catalog.errors.keys()]
    kept = [full_name(one, drill) for one in backed_up if one.source == LostVolume.SOURCE_EXISTING]
    if kept and all(one.source in _SOURCES.values() for one in backed_up):
        raise BadFlag(f"invalid --volume {kept[0]}=keep: the drill would test no backup: use {kept[0]}=replace")


def _decide(name: str, words: Sequence[str], recovery: Recovery, catalog: Catalog) -> set[int]:
    """Apply the `--volume` choices for one name. Return the indices of the volumes whose source they set."""
    if not (same := {index: recovery.volumes[index] for index in named(name, recovery)}):
        raise BadFlag(f"invalid --volume {name!r}: the plan has no such volume")
    decided = set()
    for volume in same.values():
        volume.replace |= REPLACE in words
    for word in (one for one in words if one != REPLACE):
        if recovery.drill and word == "copy":
            raise BadFlag(f"invalid --volume {name}={word}: a drill tests only backups: use {name}=replace")
        offered = {index: _offered(name, one, recovery, catalog) for index, one in same.items()}
        matches = {index for index, one in same.items() if _apply(word, one, offered[index], len(same) > 1)}
        if not matches and word not in _SOURCES:
            raise BadFlag(f"invalid --volume {name}={word}: allowed are empty, keep, copy, replace and a backup's id")
        decided |= matches
    for index in decided:
        same[index].automatic = False
    return decided


def _choose(volume: LostVolume, found: list[Found], recovery: Recovery, catalog: Catalog) -> None:
    name = full_name(volume, recovery)
    present = catalog.survivors(volume.volume.name)
    present = [one for one in present if not volume.per_node or one.node.id == replacement_of(volume, recovery)]
    # Ignore a volume on `volume.node_id`: an interrupted restore has left it there.
    present = [one for one in present if one.volume.is_copy or not (volume.replace or one.node.id == volume.node_id)]
    in_use = _in_use(volume, found)
    backup = in_use[-1].snapshot if in_use else None
    newer = [one for one in present if not recovery.drill and _may_be_newer(one, volume, backup)]
    options = [*("copy" if one.volume.is_copy else "keep" for one in newer[-1:]), _newest_id(in_use or found)]
    if volume.conflict:
        _refuse(volume, name, volume.conflict, *options)
    elif newer and (doubt := _doubt(newer[-1], volume, backup)):
        _refuse(volume, name, doubt, *options)
    elif newer and newer[-1].volume.is_copy and (error := catalog.errors.get(volume.volume.name)):
        _refuse(volume, name, f"it may have a backup that is newer than its copy ({error})", *options)
    elif newer:
        _set_source(volume, _SOURCES[options[0]])
        volume.holder_id = newer[-1].node.id
    elif renamed := _newer_of_unknown_node(volume, found, recovery, catalog):
        why = f"backup {described(renamed)} is from {renamed.node}, which may be its node under another hostname"
        _refuse(volume, name, why, "ID")
    elif backup is not None and backup not in (current := without_former([one.snapshot for one in found])):
        why = f"its backup {described(backup)} was made after a restore had replaced the volume"
        _refuse(volume, name, why, *(one.id[:8] for one in (*current[-1:], backup)))
    elif found and not in_use:
        why = f"its data was replaced after its newest backup {described(found[-1].snapshot)}"
        _refuse(volume, name, why, *options, "empty")
    else:
        _choose_newest(volume, name, in_use, catalog)
        if volume.source and (other := next((one.node for one in present if not one.volume.is_copy), None)):
            why = f"{node_name(other)} has a volume of this name that is not from the chosen backup"
            _refuse(volume, name, why, *([] if recovery.drill else ["keep"]), REPLACE)


def _newest_id(found: list[Found]) -> str:
    return found[-1].snapshot.id[:8] if found else "empty"


def _in_use(volume: LostVolume, found: list[Found]) -> list[Found]:
    """Return `found` without its trailing obsolete backups.

    A backup is obsolete if the volume was later removed, or restored from a different backup.
    """

    def is_current(backup: BackupSnapshot) -> bool:
        if volume.restored_from and backup.id.startswith(volume.restored_from):
            return True
        is_of_earlier_volume = 0 < _origin(backup) < volume.lineage.created_at.ToNanoseconds()
        return not is_of_earlier_volume and backup.time.ToNanoseconds() >= volume.restored_at.ToNanoseconds()

    return found[: max((number for number, one in enumerate(found, 1) if is_current(one.snapshot)), default=0)]


def _origin(backup: BackupSnapshot | None) -> int:
    return created_at_of(backup.origin).ToNanoseconds() if backup is not None else 0


def _identity(volume: LostVolume, backup: BackupSnapshot | None) -> int:
    """Return the creation time of the newest volume known to have been in use under this name."""
    return max(volume.lineage.created_at.ToNanoseconds(), _origin(backup))


def _may_be_newer(survivor: Survivor, volume: LostVolume, backup: BackupSnapshot | None) -> bool:
    found, created = survivor.volume, survivor.volume.created_at.ToNanoseconds()
    if found.is_empty or found.storage_fault or found.options or not created:
        return False
    if created != _identity(volume, backup):
        return found.is_copy and created > _identity(volume, backup)
    if backup is None or _origin(backup) != created:
        return True
    # A backup increments the generation after reading the data, so a survivor with the same generation is newer.
    surviving = State(epoch=found.epoch, generation=found.generation)
    return compare(surviving, State(epoch=backup.epoch, generation=backup.generation)) is not Order.OLDER


def _doubt(survivor: Survivor, volume: LostVolume, backup: BackupSnapshot | None) -> str:
    """Return why the surviving volume or copy may not hold the latest live data, or ""."""
    found, created = survivor.volume, survivor.volume.created_at.ToNanoseconds()
    what = f"{'its copy' if found.is_copy else 'the volume'} on {node_name(survivor.node)}"
    if created != _identity(volume, backup):
        return f"{what} is of a later volume of this name than the backups know"
    if backup is not None and _origin(backup) == created and not 0 < backup.generation <= found.generation:
        return f"{what} may be newer or older than backup {described(backup)}"
    is_stale = found.epoch < volume.min_copy_epoch if found.is_copy else difference(lineage_of(found), volume.lineage)
    if found.created_at == volume.lineage.created_at and is_stale:
        return f"{what} is newer than its backups, but may have data that a restore or a promotion has given up"
    return ""


def _candidates(volume: LostVolume, recovery: Recovery, catalog: Catalog) -> list[Found]:
    found = catalog.backups.get(volume.volume.name, [])
    hostname = next((one.hostname for one in recovery.nodes if one.id == volume.lost_node_id), "")
    return [one for one in found if one.snapshot.node == hostname] if volume.per_node and hostname else found


def _offered(name: str, volume: LostVolume, recovery: Recovery, catalog: Catalog) -> list[Found]:
    """Return the backups that the user may choose with `--volume name=ID`.

    NAME@NODE may choose the backups of any node, because the node may have had a different hostname.
    """
    if name == volume.volume.name:
        return _candidates(volume, recovery, catalog)
    return catalog.backups.get(volume.volume.name, [])


def _newer_of_unknown_node(
    volume: LostVolume, own: list[Found], recovery: Recovery, catalog: Catalog
) -> BackupSnapshot | None:
    """Return a backup that is newer than all in `own` and comes from a hostname that the swarm's backup lacks.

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
        if volume.source != _SOURCES[word]:
            _set_source(volume, _SOURCES[word])
        return True
    matches = [one for one in found if one.snapshot.id.startswith(word)]
    if len(matches) == 1:
        _use(volume, matches[0])
    return len(matches) == 1


def _set_source(volume: LostVolume, source: LostVolume.Source.ValueType) -> None:
    volume.source = source
    volume.problem = volume.target = volume.snapshot_id = volume.holder_id = ""
    volume.ClearField("taken_at")
    if source == LostVolume.SOURCE_EMPTY:
        volume.taken_at.SetInParent()


def _use(volume: LostVolume, found: Found) -> None:
    _set_source(volume, LostVolume.SOURCE_BACKUP)
    volume.target, volume.snapshot_id = found.target, found.snapshot.id
    volume.taken_at.CopyFrom(found.snapshot.time)


def _refuse(volume: LostVolume, name: str, why: str, *choices: str) -> None:
    _set_source(volume, LostVolume.SOURCE_UNSPECIFIED)
    options = (f"--volume {name}={choice}" for choice in choices or ["ID"])
    volume.problem = f"{why}: decide with {' or '.join(options)}"


def _choose_newest(volume: LostVolume, name: str, found: list[Found], catalog: Catalog) -> None:
    lost = (f"target {one}: {catalog.lost_targets[one]}" for one in volume.targets if one in catalog.lost_targets)
    if error := catalog.errors.get(volume.volume.name) or next(lost, ""):
        which = "some of its backups" if found else "its backups"
        return _refuse(volume, name, f"{which} cannot be read ({error})", _newest_id(found))
    if not found:
        return _refuse(volume, name, "it has no backup", "empty")
    complete = [one for one in found if _is_complete(one.snapshot, catalog)]
    complete = _in_use(volume, complete)
    if not complete:
        return _refuse(volume, name, f"the rest of the set of its backup {described(found[-1].snapshot)} is missing")
    newest = complete[-1].snapshot
    if (other := rival(newest, [one.snapshot for one in complete], volume.min_copy_epoch)) is not None:
        why = f"its backup {described(other)} has writes that {described(newest)} lacks"
        return _refuse(volume, name, why, other.id[:8], newest.id[:8])
    expected = volume.last_backups or {"": volume.last_backup_at}
    for time in (time for target, time in sorted(expected.items()) if target not in catalog.lost_targets):
        if time.ToNanoseconds() <= max(newest.time.ToNanoseconds(), volume.restored_at.ToNanoseconds()):
            continue
        missing = f"{time.ToDatetime():%Y-%m-%dT%H:%M:%SZ}"
        return _refuse(
            volume, name, f"its backup of {missing} is missing or incomplete, and {described(newest)} is older"
        )
    replaced = [one.snapshot for one in complete if one.snapshot.origin != newest.origin][-1:]
    for earlier in [*replaced, *(one.snapshot for one in complete[-2:-1])]:
        if has_shrunk(earlier, newest):
            return _refuse(
                volume, name, f"its newest backup {described(newest)} is far smaller than {described(earlier)}"
            )
    return _use(volume, complete[-1])


def _is_complete(snapshot: BackupSnapshot, catalog: Catalog) -> bool:
    """Whether the backup set has a snapshot of each of its volumes. A node may have failed during the backup."""
    others = (catalog.backups.get(name, []) for name in snapshot.other_volumes)
    return all(any(one.snapshot.set_id == snapshot.set_id for one in found) for found in others)


def _inconsistency(volume: LostVolume, recovery: Recovery, catalog: Catalog) -> str:
    """Return why the volume and its task's other volumes would be restored to different points in time, or ""."""
    if other := _other_set(volume, recovery, catalog):
        return f"its newest backup was taken with {other}, which is not restored from the same set"
    if not volume.holder_id:
        return ""
    members = {name for one in catalog.backups.get(volume.volume.name, [])[-1:] for name in one.snapshot.other_volumes}
    for one in recovery.volumes:
        is_tied = one.holder_id or one.volume.name in members
        is_chosen_alike = one.source == volume.source and one.holder_id in ("", volume.holder_id)
        if is_tied and are_mounted_together(one, volume) and not is_chosen_alike:
            return f"a node has newer data of it than its backups, but not of {one.volume.name}, which its task uses"
    return ""


def _other_set(volume: LostVolume, recovery: Recovery, catalog: Catalog) -> str:
    """Return the name of a mounted volume of the same backup set that is not restored from that set, or ""."""
    if (snapshot := catalog.chosen(volume)) is None:
        return ""
    for other in recovery.volumes:
        is_member = other.volume.name in snapshot.other_volumes and other.lost_node_id == volume.lost_node_id
        if is_member and other.service_ids and (catalog.chosen(other) or BackupSnapshot()).set_id != snapshot.set_id:
            return other.volume.name
    return ""
