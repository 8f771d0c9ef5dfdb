"""The files that a single replica keeps in its image's VOLUMEs. See flota/specs/volumes/image_volumes.py. Pure."""

from flota.specs.task_states import is_wanted
from flota.v1.objects_pb2 import Task

# The prefix of a directory that is a named volume.
NAMED = "volume:"


def only_files(task: Task) -> dict[str, str]:
    """Return the directory of each VOLUME whose files the service needs, and that no volume of its spec has."""
    if not is_wanted(task) or not task.HasField("inherited_volumes"):
        return {}
    # A task that has not started reports nothing yet.
    status, left = task.status.container, task.inherited_volumes
    directories, held = (
        (status.kept_volumes, status.held_volumes) if status.kept_volumes else (left.directories, left.held)
    )
    own = {mount.source for mount in task.spec.container.mounts}
    return {path: one for path, one in directories.items() if path in held and one.removeprefix(NAMED) not in own}
