"""Uses the nodes' reports to check whether a directory holds a volume's data, and tracks each home's lineage. Pure."""

from collections.abc import Mapping

from flota.manager.store import ReadTables
from flota.rpc.errors import FailedPrecondition
from flota.specs.volumes.lineage import EARLIER_STATE, OLDER_THAN_COPY, difference, is_removed, lineage_of
from flota.specs.volumes.volume_moves import is_unfinished, newest_state
from flota.v1.objects_pb2 import Node, VolumeHome
from flota.v1.types_pb2 import Volume, VolumeLineage

# A home remembers this many replaced volumes. A cache adds one with each change of its node.
_MAX_REPLACED = 16


def chosen_epoch(home: VolumeHome) -> int:
    """Return `home.chosen_epoch`, which the promotions of earlier releases did not set."""
    return max(home.chosen_epoch, home.promoted.epoch + 1 if home.HasField("promoted") else 0)


def is_read_only(node: Node) -> bool:
    """Whether the node can start no writer, because its volumes' disk or its system disk takes no writes."""
    return any(volume.is_read_only for volume in node.description.volumes[:1])


def has_writable_volumes(node: Node) -> bool:
    """Whether the disk of the node's volumes takes writes."""
    return not is_read_only(node) or node.description.volumes[0].only_system_disk_failed


def is_abandoned(home: VolumeHome) -> bool:
    """Whether a user has chosen another node's state in place of the home's."""
    return bool(home.copies) and home.abandoned_epoch == home.epoch > 0


def has_unreadable_files(home: VolumeHome, node: Node) -> bool:
    """Whether the node reports I/O errors for files of the volume. Only a user gives up a home for that."""
    volume = reported(node, home.name)
    return volume is not None and bool(volume.unreadable_files)


def why_given_up(home: VolumeHome, node: Node) -> str:
    """Return why a copy has to replace a home that still has its data, phrased like `fault`; or an empty string."""
    if not home.copies:
        return ""
    if is_abandoned(home):
        return "has an unreadable file" if has_unreadable_files(home, node) else "was given up for a later state"
    if not is_read_only(node):
        return ""
    if has_writable_volumes(node):
        return "is intact, but the node's system disk is read-only"
    return _wrong_data(home, node) or "is read-only"


def reported(node: Node, name: str) -> Volume | None:
    """The node's volume of that name."""
    return next((volume for volume in node.description.volumes if volume.name == name), None)


def left_behind(home: VolumeHome, node: Node) -> Volume | None:
    """Return the node's volume if a failover has replaced it, and it has not been renamed yet."""
    volume = reported(node, home.name)
    if volume is None or node.id == home.node_id or volume.created_at != home.lineage.created_at:
        return None
    return volume if 0 < volume.epoch < chosen_epoch(home) else None


def fault(home: VolumeHome, node: Node) -> str:
    """Return why the node's volume is not the home's data, phrased to follow "its storage".

    Return an empty string if it is the home's data, or if the node has no such volume.
    """
    if reported(node, home.name) is None:
        return ""
    return why_given_up(home, node) or _wrong_data(home, node)


def is_readable(home: VolumeHome, node: Node) -> bool:
    """Whether the node can send the home's data, even if it can start no writer."""
    return reported(node, home.name) is not None and not is_abandoned(home) and not _wrong_data(home, node)


def why_no_snapshot(home: VolumeHome, node: Node) -> str:
    """Like `fault`, for a sync cycle. That needs only the volumes' disk, on which a task may still be writing."""
    return "" if is_readable(home, node) and has_writable_volumes(node) else fault(home, node)


def _wrong_data(home: VolumeHome, node: Node) -> str:
    if (volume := reported(node, home.name)) is None:
        return ""
    why = storage_fault(home, volume)
    if why or not _can_compare(home, volume) or _is_replacement(home, node, volume):
        return why
    return difference(lineage_of(volume), home.lineage)


def storage_fault(home: VolumeHome, volume: Volume) -> str:
    """Return the fault that the node reports. The node knows only the record of the copy, which may be gone."""
    if volume.storage_fault != OLDER_THAN_COPY:
        return volume.storage_fault
    return "" if volume.epoch < home.resumed_epoch else EARLIER_STATE


def went_back(home: VolumeHome, node: Node) -> bool:
    """Whether the node has the volume in an earlier state than the managers have known, on the right storage."""
    volume = reported(node, home.name)
    is_intact = volume is not None and volume.storage_fault in ("", OLDER_THAN_COPY) and not volume.is_read_only
    return is_intact and fault(home, node) == EARLIER_STATE


def has_volume(home: VolumeHome, node: Node) -> bool:
    """Whether the node reports the home's volume, with the expected lineage and no storage fault."""
    return reported(node, home.name) is not None and not fault(home, node)


def check_storage(name: str, node_id: str, tables: ReadTables) -> None:
    """Raise FailedPrecondition if the node is the volume's home, but its storage does not hold the expected data."""
    for home in tables.volume_homes.by("name", name):
        if home.node_id == node_id and (node := tables.nodes.get(node_id)) is not None and (why := fault(home, node)):
            raise FailedPrecondition(f"the storage of volume {name} on {home.hostname} {why}")


def was_removed(home: VolumeHome, node: Node) -> bool:
    """Whether a user has removed the home's volume from the node."""
    return home.HasField("lineage") and is_removed(home.name, home.lineage, node.description.removed_volumes)


def _can_compare(home: VolumeHome, volume: Volume) -> bool:
    """Whether the lineages can be compared. A truncated node description has only volume names."""
    return home.HasField("lineage") and volume.HasField("created_at")


def _is_replacement(home: VolumeHome, node: Node, volume: Volume) -> bool:
    """Whether a user has replaced the home's volume with this one.

    Right after a move or a promotion, the report may still show a volume that has since been renamed.
    """
    is_other = volume.created_at != home.lineage.created_at
    return is_other and home.lineage_node_id == node.id and (volume.is_requested or was_removed(home, node))


def follow(home: VolumeHome, node: Node) -> None:
    """Update the home's lineage in place from the node's report. Ignore a volume with a conflicting lineage."""
    if (volume := reported(node, home.name)) is None:
        return
    if not home.HasField("lineage"):
        is_settled = home.epoch in (1, home.used_in_epoch) and not is_unfinished(home.move)
        if not (is_settled and volume.generation):
            return
    elif not _can_compare(home, volume):
        return
    elif _is_replacement(home, node, volume):
        start_anew(home)
    elif difference(lineage_of(volume), home.lineage):
        return
    # Only managers that were restored from a snapshot know an earlier epoch than the home's node.
    home.epoch = max(home.epoch, volume.epoch)
    _record(home, node, volume)


def take(home: VolumeHome, tables: ReadTables) -> None:
    """Set the home's lineage, in place, to that of the volume which a user has restored or accepted on its node."""
    node = tables.nodes.get(home.node_id) or Node()
    if (volume := reported(node, home.name)) is not None and volume.HasField("created_at"):
        if home.HasField("lineage") and volume.created_at != home.lineage.created_at:
            start_anew(home)
        _record(home, node, volume)


def _record(home: VolumeHome, node: Node, volume: Volume) -> None:
    home.lineage.CopyFrom(lineage_of(volume))
    home.lineage_node_id = node.id


def start_anew(home: VolumeHome) -> None:
    """Clear the home's lineage and copies, in place. The next sync cycle renames the copies of the former data."""
    if home.HasField("lineage"):
        home.replaced_created_at.append(home.lineage.created_at)
        del home.replaced_created_at[:-_MAX_REPLACED]
    home.ClearField("lineage")
    home.lineage_node_id = ""
    for state in home.later_states:
        home.former_homes.add(node_id=state.node_id, hostname=state.hostname, epoch=state.epoch)
    del home.later_states[:]
    if home.copies:
        del home.copies[:]
        # Bump the epoch, so that the result of a sync cycle in progress is discarded.
        home.epoch += 1


def expected(home: VolumeHome) -> VolumeLineage:
    """Return the lineage to store in Task.expected_volumes."""
    lineage = VolumeLineage()
    lineage.CopyFrom(home.lineage)
    lineage.copied_epoch, lineage.copied_serial = newest_state(home)
    return lineage


def has_options(name: str, tables: ReadTables) -> bool:
    """Whether the volume exists, and has driver options on all its nodes."""
    holders = tables.nodes.by("volume", name)
    return bool(holders) and all(
        volume.options for node in holders for volume in node.description.volumes if volume.name == name
    )


def options_of(name: str, tables: ReadTables) -> Mapping[str, str]:
    """Return the driver options with which the volume was created on its nodes, if all of them have some."""
    volumes = (reported(node, name) for node in tables.nodes.by("volume", name))
    return next(filter(None, volumes)).options if has_options(name, tables) else {}


def data_holders(name: str, tables: ReadTables) -> list[Node]:
    """Return the nodes that may have the data of a volume without a home.

    Those are the nodes where it has files, or else where a user created it. A directory left behind by a move or a
    promotion does not count.
    """
    found = [(node, volume) for node in tables.nodes.by("volume", name) if (volume := reported(node, name)) is not None]
    copies = (reported(node, f"{name}.copy") for node in tables.nodes.by("volume", f"{name}.copy"))
    known = [*(volume for _, volume in found), *filter(None, copies)]
    found = [(node, volume) for node, volume in found if not any(_supersedes(other, volume) for other in known)]
    with_files = [node for node, volume in found if not volume.is_empty]
    return with_files or [node for node, volume in found if volume.is_requested]


def _supersedes(other: Volume, volume: Volume) -> bool:
    # A volume's epoch is 0 until it is first copied. A copy left by a failed move may then have a higher epoch without
    # being newer.
    is_later = other.epoch > volume.epoch and (volume.epoch > 0 or not other.is_copy)
    return is_later and other.created_at == volume.created_at
