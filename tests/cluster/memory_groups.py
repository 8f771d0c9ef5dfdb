"""The memory control groups of a lab's nodes."""

from pathlib import Path

from flota.lab.cgroups import hierarchies
from flota.lab.layout import cgroup
from tests.cluster.swarm import LabSwarm


def memory_group(swarm: LabSwarm, node: str) -> Path:
    """Return the memory cgroup of a node, which includes its containers."""
    # On a hybrid system, try the v2 tree last: it has no controllers.
    trees = sorted(hierarchies(), key=lambda tree: tree.unified)
    tree = next(tree for tree in trees if tree.unified or "memory" in tree.options.split(","))
    return tree.path / cgroup(swarm.lab.name, node)
