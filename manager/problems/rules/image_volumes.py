"""Problems of a single replica whose files in its image's VOLUME tie it to a node and to an image."""

from flota.manager.homes.placement import image_volumes
from flota.manager.problems.model import ADVICE, WARNING, Code, Findings, View, each_service
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.rollout.lifecycle import is_unschedulable, runs_or_will_run
from flota.specs.syntax.pairs import join_fields
from flota.specs.volumes.image_volumes import is_disposable, mount_at
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import SOURCE_FAULT_FILES_AT_RISK

UNMOUNTED = Code(
    "image-volume-unmounted",
    "copies",
    ADVICE,
    meaning="A service with one replica has no mount at a [`VOLUME` of its image](image-volumes.md). Once that holds "
    "files, the service waits for its node instead of failing over, and a new image is refused. "
    "It is a warning if that keeps the service from following its tag.",
    remedy="For a cache, mount an unnamed volume there. For data, mount a new named volume, which receives the files.",
)
AWAITED = Code(
    "image-volume-awaited",
    "copies",
    WARNING,
    meaning="A service cannot run on the node that has its files in a [`VOLUME` of its image](image-volumes.md).",
    remedy="To keep the files, let the service run on that node again. With an unnamed volume at that path, or with "
    "its own `--lost-after`, the service starts without them on another node.",
)


def how_to_mount(service: Service, path: str) -> str:
    """Return the step that mounts a named volume. A stack's next deploy would remove a mount that its file lacks."""
    if STACK in service.spec.annotations.labels:
        return f"`volumes: [NAME:{path}]` in the stack's file"
    mount = join_fields(["source=VOLUME", f"target={path}"])
    return f"flota service update --mount-add {shell_words(mount, service.spec.annotations.name)}"


@each_service
def unmounted_image_volumes(view: View, service: Service) -> Findings:
    holder = image_volumes.holder_of(service, view.store)
    is_behind = service.spec.HasField("follow_image") and service.followed_image.fault == SOURCE_FAULT_FILES_AT_RISK
    if holder is None or (image_volumes.may_start_empty(service) and not is_behind):
        return
    name, mounts = service.spec.annotations.name, service.spec.task.container.mounts
    for path in sorted(holder.status.container.kept_volumes):
        if mount_at(path, mounts) is None and not is_disposable(path, mounts):
            text = f"service {name} does not fail over once its image's VOLUME {path} holds files"
            if is_behind:
                text = f"service {name} does not get the new image of its tag, as its VOLUME {path} holds files"
            fix = (
                f"for a cache, add an unnamed volume: `volumes: [{path}]`; for data, a named one receives the files: "
                + how_to_mount(service, path)
            )
            yield UNMOUNTED.problem(service, text, fix, part=path, severity=WARNING if is_behind else ADVICE)


@each_service
def awaited_image_volumes(view: View, service: Service) -> Findings:
    if not image_volumes.is_covered(service):
        return
    name, tasks = service.spec.annotations.name, view.store.tasks.by("service", service.id)
    waiting = (task for task in tasks if runs_or_will_run(task) and is_unschedulable(task))
    ties = {one.volume: one for task in waiting for one in image_volumes.bindings(task, view.store)}
    for path, tie in sorted(ties.items()):
        [hostname] = tie.hostnames
        text = f"service {name} waits for {hostname}, which has its files in {tie.what}"
        fix = (
            f"to keep the files, let it run on {hostname} again, where a new named volume at {path} makes them "
            f"movable; to start without the files, mount an unnamed volume there (`volumes: [{path}]`), or: "
            f"flota service update --lost-after 15s {shell_words(name)}"
        )
        yield AWAITED.problem(service, text, fix, part=path)
