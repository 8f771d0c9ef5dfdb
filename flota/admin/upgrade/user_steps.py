"""The steps of this release's upgrade that apply to a swarm of 0.12.0, for `flota upgrade --check`. Pure.

CHANGELOG.md has the steps that a swarm's objects do not show.
"""

from collections.abc import Iterable, Iterator

from flota.specs.task_states import is_replica, is_wanted
from flota.specs.volumes import kept_paths
from flota.specs.volumes.shipped_files import WRITE_A_COPY, shipped_at
from flota.v1.objects_pb2 import Task


def user_steps(tasks: Iterable[Task]) -> Iterator[str]:
    """Yield a line for each change that the upgrade brings to the tasks' services, with what the user can do."""
    edited = {
        (task.service_annotations.name, path)
        for task in tasks
        if is_replica(task) and is_wanted(task)
        for path, kept in kept_paths.reported(task.status.container).items()
        if kept.edited_files and shipped_at(path, task.spec.container.mounts) is not None
    }
    for name, path in sorted(edited):
        yield (
            f"service {name} has changed its shipped files at {path}, and a changed variable will no longer "
            f"restore them; {WRITE_A_COPY}"
        )
