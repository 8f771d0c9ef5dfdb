"""Problems of volumes whose data is not where a task expects it."""

import shlex

from flota.manager.problems.model import WARNING, Code, Findings, View, each_node, each_service
from flota.manager.volumes import homes, lineages
from flota.manager.volumes.lost_volumes import Cause
from flota.manager.volumes.moves.groups import is_wanted
from flota.specs.node_names import node_name
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import NodeState, TaskState

LOST = Code(
    "volume-lost",
    "copies",
    WARNING,
    meaning="A task waits because the node of its volume was removed, or no longer has the volume.",
    remedy="Mount the node's disk, promote a copy, or restore a backup. The last command that the problem prints "
    "starts the task on an empty volume.",
)
STORAGE_CHANGED = Code(
    "volume-storage-changed",
    "copies",
    WARNING,
    meaning="The storage behind a volume's name is not mounted, was replaced, or holds an earlier state. flota starts "
    "no writer on it, and does not back it up, copy it or move it.",
    remedy="Mount the right storage. If you have replaced it on purpose, run `flota volume create --accept --node NODE "
    "VOLUME`.",
)
ONLY_BACKUP_LEFT = Code(
    "volume-only-backup-left",
    "backup",
    WARNING,
    meaning="A task waits because no node has its volume, but a target of the service's backup plans has it.",
    remedy="Restore the backup, or start empty with `flota volume create --node NODE VOLUME`.",
)
BACKUP_UNKNOWN = Code(
    "volume-backup-unknown",
    "backup",
    WARNING,
    meaning="A task waits because no node has its volume, and flota cannot check whether a backup target has it.",
    remedy="Make the target reachable; flota retries every few seconds. If the volume is new, run `flota volume create "
    "--node NODE VOLUME`.",
)
HIDDEN = Code(
    "volume-hidden",
    "copies",
    WARNING,
    meaning="The image declares a `VOLUME` below a mount's target, so an anonymous volume covers that part of the "
    "mount. What the task writes there is not backed up or copied, and a replacement task starts without it.",
    remedy="Save those files while the task runs, and then mount a volume at the image's path. If those "
    "files are disposable, acknowledge the problem.",
)
# The other causes have their own rules, or resolve within seconds.
_CODES = {Cause.LOST: LOST, Cause.ONLY_BACKUP: ONLY_BACKUP_LEFT, Cause.SEARCH_FAILED: BACKUP_UNKNOWN}


@each_service
def awaited_volumes(view: View, service: Service) -> Findings:
    if not service.spec.task.container.mounts:
        return
    tasks = (task for task in view.store.tasks.by("service", service.id) if not task.node_id and is_wanted(task))
    waits = {(wait.volume, wait.cause): wait for task in tasks for wait in homes.waits(task, view.store)}
    for wait in waits.values():
        if code := _CODES.get(wait.cause):
            where = f"volume {wait.volume} on {' and '.join(wait.places)}"
            text = f"service {service.spec.annotations.name} waits for {where}: {wait.finding}"
            yield code.problem(service, text, wait.fix, part=wait.volume)


@each_node
def changed_storage(view: View, node: Node) -> Findings:
    if node.status.state != NodeState.NODE_STATE_READY:
        return
    faults = {volume.name: volume.storage_fault or volume.last_refusal for volume in node.description.volumes}
    for home in view.store.volume_homes.by("node", node.id):
        # The node's report may still show a volume that a move or a promotion has renamed.
        if home.lineage_node_id == node.id:
            faults[home.name] = faults.get(home.name) or lineages.fault(home, node)
    for name, fault in sorted(faults.items()):
        if fault:
            text = f"the storage of volume {name} on {node_name(node)} {fault}"
            accept = f"flota volume create --accept --node {node_name(node)} {name}"
            fix = f"mount the right storage; or use it as it is: {accept}"
            yield STORAGE_CHANGED.problem(node, text, fix, part=name)


@each_service
def hidden_volumes(view: View, service: Service) -> Findings:
    if not service.spec.task.container.mounts:
        return
    name = service.spec.annotations.name
    tasks = view.store.tasks.by("service", service.id)
    running = (task for task in tasks if task.status.state == TaskState.TASK_STATE_RUNNING and is_wanted(task))
    hidden = {one.image_path: one.target for task in running for one in task.status.container.hidden_volumes}
    for path, target in sorted(hidden.items()):
        text = (
            f"the image of service {name} has a VOLUME at {path}: what is written there bypasses the mount at {target}"
        )
        fix = (
            f"save those files; then: flota service update --mount-add source=VOLUME,target={shlex.quote(path)} {name}"
        )
        yield HIDDEN.problem(service, text, fix, part=path)
