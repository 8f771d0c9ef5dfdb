"""Keeps the replicas that share a volume on the nodes where a recovery has restored it. Pure.

A volume with several writers has no home, so the scheduler would spread them to nodes on which it is empty.
"""

from collections.abc import Iterator

from flota.manager.eligibility.demand import Binding
from flota.manager.store import ReadTables
from flota.specs.nodes.node_names import node_name
from flota.specs.recovery import is_under_way, replacement_of
from flota.specs.services.task_templates import expand
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.writers import is_only_writer
from flota.v1.objects_pb2 import Service, Task
from flota.v1.recovery_pb2 import LostVolume


def bindings(task: Task, service: Service, tables: ReadTables) -> Iterator[Binding]:
    """While a recovery is under way, yield bindings to the nodes where the task's shared volumes are restored."""
    for recovery in (one.recovery for one in tables.clusters if task.slot and is_under_way(one.recovery)):
        for mount in (one for one in claims_of(task).volumes.mounts if not is_only_writer(service.spec, one)):
            name = expand(mount.source, task, None)
            lost = [one for one in recovery.volumes if one.volume.name == name and service.id in one.service_ids]
            has_writer = any(home.writers for home in tables.volume_homes.by("name", name)) and mount.read_only
            if has_writer or all(not one.node_id or one.source == LostVolume.SOURCE_EMPTY for one in lost):
                continue
            ids = sorted({one.node_id or replacement_of(one, recovery) for one in lost})
            if nodes := list(filter(None, map(tables.nodes.get, ids))):
                yield Binding(name, tuple(one.id for one in nodes), tuple(map(node_name, nodes)))
