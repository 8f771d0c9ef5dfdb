"""Nodes that run out of disk space, memory or process ids."""

from flota.base import conditions
from flota.manager.problems.model import CRITICAL, WARNING, Code, Findings, View, each_node
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodePressure, NodeState

DISK_FULL = Code(
    "node-disk-full",
    "disk",
    WARNING,
    meaning="A file system that flota writes to is [nearly full](disk.md). It is critical when nothing is free. If it "
    "holds the state directory, the node gets no new tasks until one and a half times the threshold is free.",
    remedy="Run `flota image prune` or `flota volume prune`, or [delete files from a "
    "volume](disk.md#deleting-files-from-a-volume).",
    short_id=True,
)
PRESSURE = Code(
    "node-pressure",
    "node",
    WARNING,
    meaning="A node has less than 5 % and less than 256 MiB of its memory left, or less than 5 % of its process ids. "
    "It gets no new tasks until one and a half times that amount is free.",
    remedy="Limit the largest tasks with `--limit-memory` or `--limit-pids`, or move services to other nodes.",
    grace=20,
)
_RESOURCES = {
    NodePressure.NODE_PRESSURE_MEMORY: ("memory", "--limit-memory"),
    NodePressure.NODE_PRESSURE_PIDS: ("process ids", "--limit-pids"),
}


@each_node
def disk_full(view: View, node: Node) -> Findings:
    name, reported = node_name(node), node.description.conditions
    full = {one.subject: one for one in reported if one.code == conditions.Code.FILE_SYSTEM_FULL}
    has_space = full.pop(conditions.STATE_DIRECTORY, None) is None
    if NodePressure.NODE_PRESSURE_DISK in node.description.pressures:
        text = f"the disk of node {name} is {'nearly full' if has_space else 'full'}: it gets no new tasks"
        causes = [f"{one.subject} takes {one.cause}" for one in reported if one.code == DISK_FULL.name]
        fix = "flota system df -v" if causes else "flota system df"
        yield DISK_FULL.problem(node, "; ".join([text, *causes]), fix, severity=WARNING if has_space else CRITICAL)
    if node.status.state != NodeState.NODE_STATE_DOWN:
        for path, one in full.items():
            text = f"the disk at {path} on node {name} is {'nearly full' if one.degraded else 'full'}: {one.cause}"
            severity = WARNING if one.degraded else CRITICAL
            yield DISK_FULL.problem(node, text, "flota system df -v", part=path, severity=severity)


@each_node
def pressure(view: View, node: Node) -> Findings:
    for kind, (resource, flag) in _RESOURCES.items():
        if kind in node.description.pressures and node.status.state != NodeState.NODE_STATE_DOWN:
            text = f"node {node_name(node)} is about to run out of {resource}: it gets no new tasks"
            fix = f"flota stats --no-stream; stop the service that uses most, or set its {flag}"
            yield PRESSURE.problem(node, text, fix, part=resource)
