"""Finds out what `{{slice X N}}` has meant to a service, for `Service.slice_ends`. Pure.

Up to release 0.3.0, N was the end. Since 0.4.0 it is the start, as in Go. Neither release recorded its meaning, so each
slot keeps the one with which it ran last. A template can name a volume, and another result would hide the slot's data.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from flota.specs import features
from flota.specs.services.service_tasks import place_of
from flota.specs.services.task_templates import FindFile, example_task, expand, has_former_slice, templates_of
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import has_run, is_replica
from flota.templates import Template, TemplateError
from flota.v1.objects_pb2 import Cluster, Node, Service, Task, VolumeHome
from flota.v1.store_pb2 import StoreSnapshot
from flota.v1.types_pb2 import Mount

# `slice X A B` has the same result in all releases.
_UNAMBIGUOUS_ARGUMENTS = 3


def is_unrecorded(service: Service, find_file: FindFile) -> bool:
    """Whether the service or its rollback target has a template whose meaning has yet to be recorded."""
    if service.slice_ends:
        return False
    specs = (service.spec.task, service.previous_spec.task)
    return any(_is_ambiguous(text) for spec in specs for text in templates_of(spec, find_file))


def _is_ambiguous(text: str) -> bool:
    if "slice" not in text:
        return False
    try:
        return bool(Template(text, literal=True).argument_counts("slice") - {_UNAMBIGUOUS_ARGUMENTS})
    except TemplateError:
        return False


def of_stored(
    service: Service,
    tasks: Iterable[Task],
    find_node: Callable[[str], Node | None],
    homes: Iterable[VolumeHome],
    cluster: Cluster | None,
) -> Mapping[str, bool]:
    """Return `slice_ends` for a service that an earlier release stored."""
    replicas = sorted(filter(is_replica, tasks), key=lambda task: (has_run(task), slot_order(task)))
    if not replicas:
        return of_new(service, homes, default=not features.supports(cluster, features.GO_SLICES))
    by_place = {str(place_of(task)): _of_task(task, find_node(task.node_id)) for task in replicas}
    newest = by_place[str(place_of(replicas[-1]))]
    return {"": newest} | {place: ends for place, ends in by_place.items() if ends != newest}


def of_new(service: Service, homes: Iterable[VolumeHome], *, default: bool = False) -> Mapping[str, bool]:
    """Return `slice_ends` for a service without tasks. It finds the volumes that a service of its name has written."""
    written = {home.name for home in homes if service.spec.annotations.name in home.writers}
    return {"": _by_volumes(example_task(service, 1), None, written, default)}


def _of_task(task: Task, node: Node | None) -> bool:
    # The task shows only its leader's release. Its worker, which expanded the templates, may have had another one.
    existing = {volume.name for volume in node.description.volumes} if node is not None else set()
    return _by_volumes(task, node, existing, has_former_slice(task))


def _by_volumes(task: Task, node: Node | None, existing: set[str], default: bool) -> bool:
    """Return `default`, unless more of the task's volumes exist under the names that the other meaning gives."""

    def count_existing(slice_ends: bool) -> int:
        variant = Task()
        variant.CopyFrom(task)
        variant.kind = Task.KIND_REPLICA
        variant.slice_ends = slice_ends
        sources = [mount.source for mount in task.spec.container.mounts if mount.type == Mount.TYPE_VOLUME]
        return sum(expand(source, variant, node) in existing for source in sources)

    return max((default, not default), key=count_existing)


def record_in_backup(state: StoreSnapshot) -> None:
    """Set `slice_ends` in the services of a backup, before a recovery discards its tasks and nodes."""
    tables: dict[str, dict[str, Any]] = defaultdict(dict)
    for stored in state.objects:
        if kind := stored.WhichOneof("kind"):
            tables[kind][getattr(stored, kind).id] = getattr(stored, kind)
    files = tables["secret"] | tables["config"]
    cluster = next(iter(tables["cluster"].values()), None)
    for service in tables["service"].values():
        if is_unrecorded(service, files.get):
            tasks = [task for task in tables["task"].values() if task.service_id == service.id]
            homes = tables["volume_home"].values()
            service.slice_ends.update(of_stored(service, tasks, tables["node"].get, homes, cluster))
