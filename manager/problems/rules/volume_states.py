"""Problems of volumes that have more than one state, or that went back in time."""

from collections.abc import Iterator

from flota.manager.clocks.clock import seconds
from flota.manager.homes.states import lineages
from flota.manager.problems.model import (
    ADVICE,
    CRITICAL,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    View,
    each,
    each_node,
    utc,
    whole_swarm,
)
from flota.manager.problems.rules.failed_writes import WRITE_FAILED, is_needed_to_settle
from flota.manager.problems.rules.volumes import volume_subject
from flota.manager.volumes.copies.kept_states import is_kept
from flota.manager.volumes.copies.plan import is_ready
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.syntax.units import format_size
from flota.specs.volumes.kept_names import is_diverged, original_of, service_of_saved
from flota.specs.volumes.volume_labels import DELETED_VERSIONS, SAVED_PATH, SINGLE_FILES
from flota.v1.objects_pb2 import Node, VolumeCopy, VolumeHome
from flota.v1.types_pb2 import Volume

HOME_BEHIND = Code(
    "volume-home-behind",
    "copies",
    CRITICAL,
    meaning="Another node has newer data of a volume than its home, as after the [restore of a "
    "snapshot](restore-a-snapshot.md). The service may be running on old data.",
)
WENT_BACK = Code(
    "volume-went-back",
    "copies",
    WARNING,
    meaning="The home of a volume with `on-loss=copy` was [restored from a snapshot](restore-a-snapshot.md). No node "
    "had a later state, so the service has started without the writes since then. This is listed for a week.",
    remedy="If a backup is newer than the snapshot, restore it.",
)
STATE_KEPT = Code(
    "volume-state-kept",
    "copies",
    ADVICE,
    meaning="A failover, a restore, a failed write or your choice has left earlier data of a volume on a node, under "
    "another name. This *kept state* may have writes that the volume lacks. [Saved "
    "volumes](storage.md#tasks-side-by-side) are listed too, with the number of older "
    "versions that a full disk has cost them.",
    remedy="Save what you need from it, and then run `flota volume rm --node NODE NAME`. If "
    "[`volume-write-failed`](#volume-write-failed) is listed, end that problem first.",
)
_WENT_BACK_SECONDS = 7 * 86400


@whole_swarm("volume_home", "node", every=300)
async def other_states(view: View) -> AsyncFindings:
    async for home in each(view.store.volume_homes):
        if home.later_states:
            later = home.later_states[0].hostname
            text = f"volume {home.name} on its home {home.hostname} is behind: {later} has a later state"
            fix = (
                f"go on from that state, setting aside what only {home.hostname} has: "
                f"flota volume promote --node {shell_words(later, home.name)}"
            )
            if _can_accept(home, view.store.nodes.get(home.node_id) or Node()):
                fix += (
                    f"; or from the home's, setting aside what only {later} has: "
                    f"flota volume create --accept --node {shell_words(home.hostname, home.name)}"
                )
            yield HOME_BEHIND.problem(volume_subject(view, home), text, fix)
        resumed_at = seconds(home.resumed_at)
        if home.resumed_epoch > home.chosen_epoch and view.now < resumed_at + _WENT_BACK_SECONDS:
            text = (
                f"volume {home.name} went back in time: it has run on a restored state since {utc(resumed_at)}, "
                "as no node had a later one"
            )
            fix = (
                "restore a backup if one is later than the snapshot; "
                f"otherwise: flota problem ack --for 168h --reason restored {shell_words(WENT_BACK.name, home.name)}"
            )
            yield WENT_BACK.problem(volume_subject(view, home), text, fix, episode=str(home.resumed_epoch))
        for former, remedy in _former_homes(view, home):
            if former.epoch + 1 == lineages.chosen_epoch(home) and _has_left_writes(home):
                text = f"the failover of volume {home.name} has left {_left_writes(home)} on {former.hostname}"
            elif former.epoch + 1 < lineages.chosen_epoch(home):
                text = f"an earlier failover of volume {home.name} may have left writes on {former.hostname}"
            else:
                continue
            fix = f"{remedy} then keeps them as a volume {home.name}.diverged-*"
            yield STATE_KEPT.problem(volume_subject(view, home), text, fix, part=str(former.epoch))


def _former_homes(view: View, home: VolumeHome) -> Iterator[tuple[VolumeCopy, str]]:
    """Yield the former homes whose volume has not been renamed, each with the beginning of its remedy."""
    for former in home.former_homes:
        yield former, "bring that node and its disk back: it"
    # The managers forget a former home that answers without its volume, as during the repair of its disk.
    listed = {state.node_id for state in (*home.former_homes, *home.later_states)}
    for node in view.store.nodes.by("volume", home.name) if lineages.chosen_epoch(home) else ():
        if node.id not in listed and (volume := lineages.left_behind(home, node)) is not None:
            former = VolumeCopy(hostname=node_name(node), epoch=volume.epoch)
            yield former, f"have that node and the home {home.hostname} up, with their disks: {former.hostname}"


def _can_accept(home: VolumeHome, node: Node) -> bool:
    """Whether `--accept` could go on from the home's state."""
    return is_ready(node) and lineages.reported(node, home.name) is not None and lineages.has_writable_volumes(node)


@each_node
def kept_states(view: View, node: Node) -> Findings:
    for volume in node.description.volumes:
        if is_kept(volume, node, view.store):
            size = node.kept_volume_bytes.get(volume.name)
            space = "" if size is None else f" takes {format_size(size)}, and"
            text = f"volume {volume.name} on {node_name(node)}{space} {_content(view, volume)}{_older_versions(volume)}"
            fix = (
                "save what you need from it; then delete it: "
                f"flota volume rm --node {shell_words(node_name(node), volume.name)}"
            )
            if is_needed_to_settle(view, volume):
                fix = f"keep it until the problem {WRITE_FAILED.name} is settled: it may be the only intact state"
            yield STATE_KEPT.problem(node, text, fix, part=volume.name)


def _older_versions(kept: Volume) -> str:
    if DELETED_VERSIONS not in kept.labels:
        return ""
    if (count := kept.labels[DELETED_VERSIONS]) == "0":
        return "; if the disk runs full, older versions of its files (NAME.~1~) are deleted"
    return f"; the disk has run full, so older versions of its files were deleted ({count} so far)"


def _content(view: View, kept: Volume) -> str:
    if service := service_of_saved(kept.name):
        return f"has what a task of service {service} wrote to {kept.labels.get(SAVED_PATH, 'its own files')}"
    name = original_of(kept.name)
    if not name:
        return "was replaced with the volume on another node"
    if SINGLE_FILES in kept.labels:
        return f"has the changed files of volume {name} that those of the image have replaced"
    if kept.precedes_write_failure:
        return f"has the data of volume {name} from before its disk failed a write"
    if not is_diverged(kept.name):
        return f"has the data of volume {name} from before a restore"
    for home in view.store.volume_homes.by("name", name):
        is_of_last_failover = home.promoted.epoch == kept.epoch and home.lineage.created_at == kept.created_at
        if is_of_last_failover and _has_left_writes(home):
            return f"has what the failover of volume {name} has left behind: {_left_writes(home)}"
        if is_of_last_failover and home.promoted.is_last_sync:
            return f"is from before the failover of volume {name}, which took all writes along"
    return f"may have writes that volume {name} lacks"


def _has_left_writes(home: VolumeHome) -> bool:
    """Whether the last promotion was of a copy that lagged behind the home, and not of a later state."""
    was_chosen = home.abandoned_epoch + 1 == home.chosen_epoch
    return home.HasField("promoted") and not home.promoted.is_last_sync and not was_chosen


def _left_writes(home: VolumeHome) -> str:
    taken_at = seconds(home.promoted.taken_at)
    return f"any writes after {utc(taken_at) if taken_at else 'the last sync'}"
