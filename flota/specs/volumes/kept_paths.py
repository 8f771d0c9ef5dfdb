"""Reads and writes the records of kept paths (image_volumes.py). Pure.

Release 0.12.0 has only collections by path, in which a place is a string. Its nodes and managers still write and read
those, so every message has them. No other module knows that form.
"""

from collections.abc import Collection, Iterable, Mapping

from flota.specs.task_states import is_wanted
from flota.v1.objects_pb2 import InheritedVolumes, Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import ContainerStatus, KeptPath

type KeptPaths = dict[str, KeptPath]

_VOLUME = "volume:"


def is_held(kept: KeptPath) -> bool:
    """Whether the path ties its service to its node."""
    return kept.state != KeptPath.STATE_UNWRITTEN


def held(paths: KeptPaths) -> list[str]:
    return sorted(path for path, kept in paths.items() if is_held(kept))


def is_same_place(one: KeptPath, other: KeptPath) -> bool:
    return (one.volume, one.directory) == (other.volume, other.directory)


def written_volume(path: str, name: str) -> KeptPath:
    return KeptPath(path=path, volume=name, state=KeptPath.STATE_WRITTEN)


def has_reported(task: Task) -> bool:
    """Whether the task's status has kept paths."""
    return bool(task.status.container.kept_volumes)


def reported(status: ContainerStatus) -> KeptPaths:
    """Return the kept paths of a task that has taken them over."""
    if not status.kept_volumes:
        return {}
    paths = _from_places(status.kept_volumes, status.held_volumes)
    for path, kept in paths.items():
        kept.kind = KeptPath.KIND_IMAGE_FILES if path in status.seeded_volumes else KeptPath.KIND_EMPTY
        kept.edited_files.extend([path] if path in status.edited_volumes else [])
        kept.replaced_volume = status.replaced_files.get(path, "")
    # After a downgrade, a node changes only the collections.
    return paths | {one.path: one for one in status.kept_paths if one.path in paths and _agree(one, paths[one.path])}


def report(status: ContainerStatus, paths: KeptPaths, image_id: str) -> None:
    """Put the kept paths into a status, with the id of the container's image."""
    records = [paths[path] for path in sorted(paths)]
    status.ClearField("kept_paths")
    status.kept_paths.extend(records)
    status.image_id = image_id
    status.kept_volumes.update(_places(records))
    status.held_volumes[:] = held(paths)
    status.seeded_volumes[:] = [one.path for one in records if one.kind != KeptPath.KIND_EMPTY]
    status.edited_volumes[:] = [one.path for one in records if one.edited_files]
    status.replaced_files.update({one.path: one.replaced_volume for one in records if one.replaced_volume})


def inherited(left: InheritedVolumes) -> KeptPaths:
    """Return the places that a task takes over, and whether each is held."""
    return _from_places(left.directories, left.held)


def pass_on(left: InheritedVolumes, paths: Collection[KeptPath]) -> None:
    """Let a task take over these places too. A path that is held stays so."""
    left.directories.update(_places(paths))
    left.held[:] = sorted({*left.held, *(one.path for one in paths if is_held(one))})


def prepared_paths(prepared: PreparedTask) -> KeptPaths:
    """Return the places that a task's container has mounted."""
    return _from_places(prepared.kept_volumes, ())


def note_prepared(prepared: PreparedTask, paths: KeptPaths) -> None:
    prepared.knows_kept_volumes = True
    prepared.kept_volumes.update(_places(paths.values()))


def of_task(task: Task) -> KeptPaths:
    """Return the kept paths that the task has reported, or else those that it is about to take over."""
    return reported(task.status.container) or inherited(task.inherited_volumes)


def only_files(task: Task) -> list[str]:
    """Return the kept paths whose files the service needs, and that no volume of its spec has."""
    if not is_wanted(task) or not task.HasField("inherited_volumes"):
        return []
    own, paths = {mount.source for mount in task.spec.container.mounts}, of_task(task)
    return [path for path in held(paths) if (paths[path].volume or paths[path].directory) not in own]


def _agree(one: KeptPath, other: KeptPath) -> bool:
    return is_same_place(one, other) and is_held(one) == is_held(other)


def _places(paths: Iterable[KeptPath]) -> dict[str, str]:
    return {one.path: one.directory or _VOLUME + one.volume for one in paths}


def _from_places(places: Mapping[str, str], held_paths: Collection[str]) -> KeptPaths:
    paths = {}
    for path, place in places.items():
        state = KeptPath.STATE_WRITTEN if path in held_paths else KeptPath.STATE_UNWRITTEN
        if place.startswith(_VOLUME):
            paths[path] = KeptPath(path=path, state=state, volume=place.removeprefix(_VOLUME))
        else:
            paths[path] = KeptPath(path=path, state=state, directory=place)
    return paths
