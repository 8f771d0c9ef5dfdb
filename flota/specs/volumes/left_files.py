"""Names the files that a command has left at the path of a volume which it did not get. Pure."""

from flota.specs.messages.diagnostics import Diagnostic, flag
from flota.specs.task_states import is_release
from flota.specs.volumes.kept_names import is_merged
from flota.v1.objects_pb2 import Task


def about_left_files(task: Task) -> list[Diagnostic]:
    """Return a warning for each such path of an ended task."""
    command = "the release command" if is_release(task) else "the command"
    if is_release(task) and task.runs_service_steps:
        command = "pre_start" if task.runs_only_steps else f"{command} or pre_start"
    mounts = task.spec.container.mounts
    lacked = {mounts[index].target: name for index, name in task.left_out_volumes.items() if index < len(mounts)}
    warnings = []
    for path, volume in sorted(task.status.container.left_files.items()):
        place = f"volume {volume}" if is_merged(volume) else f"the new volume {volume}"
        fate = f"they are in {place}" if volume else "its node could not keep them"
        text = Diagnostic.of(f"the service does not see the files that {command} left at {path}: {fate}")
        if lacked.get(path) and not is_release(task):
            text += "; " + flag("--volumes") + f" mounts volume {lacked[path]} there"
        elif is_release(task) and task.runs_service_steps:
            text += "; a step that prepares its files needs per_replica: true and the service's user"
        warnings.append(text)
    return warnings
