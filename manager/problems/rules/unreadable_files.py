"""The problem of a volume with a file that its node cannot read."""

import os
from collections.abc import Iterator

from flota.manager.clocks.clock import seconds
from flota.manager.homes.states import lineages
from flota.manager.problems.model import CRITICAL, Code, Findings, View, each_node, utc
from flota.manager.problems.rules.volumes import volume_subject
from flota.manager.volumes.copies import plan, promotion
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node, VolumeHome
from flota.v1.types_pb2 import NodeState, Volume

UNREADABLE = Code(
    "volume-file-unreadable",
    "copies",
    CRITICAL,
    meaning="A file in a volume [cannot be read](failing-disks.md#unreadable-files). Copies and backups keep their "
    "last good state until the file is readable, restored or deleted.",
)
# A longer command would push the other remedies out of the problem's text.
_MAX_QUOTED_PATH = 220


@each_node
def unreadable_files(view: View, node: Node) -> Findings:
    for volume in node.description.volumes:
        if not volume.unreadable_files or node.status.state == NodeState.NODE_STATE_DOWN:
            continue
        homes = view.store.volume_homes.by("name", volume.name)
        if any(lineages.left_behind(home, node) is not None for home in homes):
            continue
        home = next((home for home in homes if home.node_id == node.id), None)
        first, *others = volume.unreadable_files
        files = shell_words(os.fsdecode(first)) + (f" and {len(others)} more" if others else "")
        text = f"volume {volume.name} on {node_name(node)} has an I/O error: it cannot read {files}"
        subject = node if home is None else volume_subject(view, home)
        fix = "; or ".join(_remedies(view, node, volume, home))
        yield UNREADABLE.problem(subject, text, fix, part=volume.name if home is None else "")


def _remedies(view: View, node: Node, volume: Volume, home: VolumeHome | None) -> Iterator[str]:
    """Yield the ways on, beginning with the one that loses least."""
    if home is not None:
        for copy in home.copies:
            if plan.is_ready(view.store.nodes.get(copy.node_id)) and not promotion.why_no_start(home, copy, view.store):
                command = f"flota volume promote --node {shell_words(copy.hostname, volume.name)}"
                yield f"go on from the copy of {utc(seconds(copy.taken_at))}: {command}"
                break
    if not lineages.has_writable_volumes(node):
        yield f"repair the disk of {node_name(node)}, and mount it again"
        return
    statuses = [
        status
        for status in view.store.backup_statuses
        if status.volume == volume.name and status.only_node_id in ("", node.id) and status.HasField("last")
    ]
    if statuses and not volume.options:
        newest = max(statuses, key=lambda status: seconds(status.last.time))
        options = f"--in-place{' --set' * bool(newest.last.other_volumes)} --from {shell_words(newest.target)}"
        command = f"flota volume backup restore {options} --node {shell_words(node_name(node), volume.name)}"
        yield f"restore the backup of {utc(seconds(newest.last.time))}: {command}"
    path = shell_words(os.path.join(volume.mountpoint, os.fsdecode(volume.unreadable_files[0])))
    if volume.options or volume.unreadable_files[0] == b"." or len(path) > _MAX_QUOTED_PATH:
        yield "replace or delete the file"
    else:
        yield f"give the file up, on {node_name(node)}: rm -r {path}"
