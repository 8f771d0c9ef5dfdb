"""The problem of a volume whose disk has failed a write."""

from flota.manager.clocks.clock import seconds
from flota.manager.homes.states import failed_writes, lineages
from flota.manager.problems.model import WARNING, AsyncFindings, Code, View, each, utc, whole_swarm
from flota.manager.problems.rules.volumes import volume_subject
from flota.manager.volumes.commands import acceptance
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.kept_names import original_of
from flota.v1.objects_pb2 import Node
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import Volume

WRITE_FAILED = Code(
    "volume-write-failed",
    "copies",
    WARNING,
    meaning="The disk of a volume has failed a write, as on a full thin pool. The volume may have zeros in place of "
    "data, and so may its later copies and backups.",
    remedy="[Check the data, and accept or restore it](failing-disks.md#failed-writes). An acknowledgement only stops "
    "the alarm.",
)


@whole_swarm("volume_home", "node", every=300)
async def volumes_with_failed_writes(view: View) -> AsyncFindings:
    async for node in each(view.store.nodes):
        for volume in filter(failed_writes.is_suspect, node.description.volumes):
            if (problem := _problem(view, node, volume)) is not None:
                yield problem


def is_needed_to_settle(view: View, kept: Volume) -> bool:
    """Whether a kept state is from before a failed write that is still a problem."""
    name = original_of(kept.name)
    return kept.precedes_write_failure and any(
        _problem(view, node, volume) is not None
        for node in view.store.nodes
        for volume in filter(failed_writes.is_suspect, node.description.volumes)
        if volume.name == name and volume.write_failure == kept.write_failure
    )


def _problem(view: View, node: Node, volume: Volume) -> Problem | None:
    homes = view.store.volume_homes.by("name", volume.name)
    home = next((home for home in homes if home.node_id == node.id), None)
    is_former_home = any(other.lineage.created_at == volume.created_at for other in homes)
    if home is None and (is_former_home or not acceptance.only_settles(volume.name, node.id, view.store)):
        return None
    if home is not None and lineages.is_abandoned(home):
        return None
    failure, hostname = volume.write_failure, node_name(node)
    seen_at = seconds(failure.seen_at)
    # The volume may have moved to another disk since.
    disk = f"the disk that had it at {utc(seen_at)}" if seen_at else "a disk that had it"
    sign = "has logged an ext4 warning, as for a failed write" if failure.is_ext4_warning else "has failed a write"
    text = f"volume {volume.name} on {hostname} may have lost data: {disk} {sign}"
    restore = "restore a backup from before then in place (see flota volume backup restore --help)"
    if kept := failed_writes.kept_states(volume, view.store):
        holder, name = kept[0]
        text += f"; {node_name(holder)} keeps the earlier state as {name}"
        restore += (
            ", or stop the service and run: "
            f"flota volume export --node {shell_words(node_name(holder))} -o earlier.tar {shell_words(name)} "
            f"&& flota volume import --replace {shell_words(volume.name)} earlier.tar"
        )
    fix = (
        f"check the disk, and the data with the program's own tools; if the data is damaged, {restore}; "
        f"if it is intact: flota volume create --accept --node {shell_words(hostname, volume.name)}"
    )
    subject, part = (node, volume.name) if home is None else (volume_subject(view, home), "")
    return WRITE_FAILED.problem(subject, text, fix, part=part, episode=str(seen_at))
