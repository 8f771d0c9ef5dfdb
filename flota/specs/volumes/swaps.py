"""Finds the slots that a change would give another volume in place of one with data. Pure."""

from collections.abc import Iterable, Iterator
from posixpath import normpath

from flota.specs.nodes.node_names import node_name
from flota.specs.services.task_templates import expand
from flota.specs.volumes.claims import claims_of, keeps_writes
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import Mount

_MAX_WARNINGS = 3


def swapped_volumes(old: Task, old_node: Node, new: Task, new_node: Node) -> Iterator[str]:
    """Describe each volume that `old` writes to, if `new` has another volume at its target and no longer mounts it."""
    mounts = [mount for mount in new.spec.container.mounts if mount.type == Mount.TYPE_VOLUME]
    after = {normpath(mount.target): expand(mount.source, new, new_node) for mount in mounts}
    # A new volume receives the files of an implicit one, so only the declared mounts count.
    for mount in claims_of(old.spec).written.mounts:
        name = expand(mount.source, old, old_node)
        other = after.get(normpath(mount.target))
        if mount.type != Mount.TYPE_VOLUME or other is None or name in after.values():
            continue
        # A report that the volume is empty may be a heartbeat old, so it is not trusted.
        replacement = f"the volume {other}" if other else "an anonymous volume"
        yield (
            f"{mount.target} changes from the volume {name} to {replacement} with the next task; "
            f"the data stays in {name} on {node_name(old_node)}"
        )


def node_volume_names(task: Task, expanded: Task) -> dict[str, str]:
    """Return the names of the task's writable volumes that depend on its node, by their templates."""
    return {
        mount.source: result.source
        for mount, result in zip(task.spec.container.mounts, expanded.spec.container.mounts, strict=True)
        if mount.type == Mount.TYPE_VOLUME and keeps_writes(result)
        if "{{" in mount.source and ".Node." in mount.source
    }


def summarized(swaps: Iterable[str]) -> list[str]:
    """Return the first few distinct descriptions, and a count of the others."""
    distinct = sorted(set(swaps))
    omitted = len(distinct) - _MAX_WARNINGS
    return [*distinct[:_MAX_WARNINGS], f"{omitted} more volumes change likewise"] if omitted > 1 else distinct
