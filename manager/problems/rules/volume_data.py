"""Problems of volumes whose data is not where a task expects it."""

import math

from flota.manager.eligibility.eligibility import next_task
from flota.manager.homes.placement import bind_homes, homes, image_volumes
from flota.manager.homes.placement.lost_volumes import Cause
from flota.manager.homes.preflight import forecast
from flota.manager.homes.preflight.failovers import followed_volume
from flota.manager.homes.states import lineages
from flota.manager.orchestrator.supervision.lost_nodes.replacing import is_away, lost_after
from flota.manager.problems.model import ADVICE, WARNING, Code, Findings, View, each_node, each_service
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, offer
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import is_down, runs_or_will_run
from flota.specs.services.service_tasks import is_job
from flota.specs.services.task_templates import expand
from flota.specs.syntax.pairs import join_fields
from flota.specs.task_states import has_run
from flota.specs.volumes import failover, kept_paths
from flota.specs.volumes.claims import all_mounts
from flota.specs.volumes.failover import may_leave
from flota.v1.objects_pb2 import BindHome, Node, Service, Task
from flota.v1.types_pb2 import ContainerStatus, NodeAvailability, NodeState, TaskState

LOST = Code(
    "volume-lost",
    "copies",
    WARNING,
    meaning="A task waits because the node of its volume was removed, no longer has the volume, or cannot write to "
    "its disk.",
    remedy="Mount the node's disk, promote a copy, or restore a backup.",
)
STORAGE_CHANGED = Code(
    "volume-storage-changed",
    "copies",
    WARNING,
    meaning="The storage behind a volume's name is not mounted, was replaced, or holds an earlier state. flota starts "
    "no writer on it, and does not back it up, copy it or move it.",
    remedy="Mount the right storage, or [accept the new one](volumes.md#lost-and-swapped-data).",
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
    remedy="Make the target reachable. If the volume is new, run `flota volume create --node NODE VOLUME`.",
)
HIDDEN = Code(
    "volume-hidden",
    "copies",
    WARNING,
    meaning="The image declares a `VOLUME` below a mount's target that is not [a part of that "
    "mount](storage.md#below-a-mount). What the task writes there is not in the mount, nor in its backups.",
    remedy="Save those files while the task runs, and then mount a volume at the image's path.",
)
ANONYMOUS = Code(
    "volume-anonymous",
    "copies",
    ADVICE,
    meaning="One of several tasks of a service has written to its [own copy of shipped "
    "files](storage.md#tasks-side-by-side). Other tasks do not see those writes. When it ends, its node keeps them in "
    "a saved volume.",
    remedy="Mount a named volume at the subfolder that the task writes to, or a tmpfs if the files are disposable. "
    "Unless the image has that subfolder, a new volume is empty and belongs to root.",
)
SPLIT = Code(
    "volume-split",
    "copies",
    WARNING,
    meaning="Replicas that were placed before 0.11.0 run on nodes that lack the data of their volume, and use "
    "separate directories there. It is advice if the volume never had a single writer.",
    remedy="Scale the service to one replica, or [choose how the replicas share the "
    "volume](volumes.md#more-replicas-of-a-service-with-data). Files that were written on other nodes stay there.",
)
NAME_CHANGED = Code(
    "volume-name-changed",
    "copies",
    WARNING,
    meaning="A volume's name is a template of its node's hostname or labels, and those have changed. New tasks get "
    "another volume, without the data. This is listed while the task history has a task that used the former volume.",
    remedy="Give the node its former hostname or label, and restart the service. If the change is intended, remove "
    "the former volume.",
)
BIND_SOURCE_MISSING = Code(
    "bind-source-missing",
    "copies",
    WARNING,
    meaning="A writer of a bind mount, or of a volume whose `device` is a path, waits for the node that has its "
    "files. That node is unreachable, or the task cannot run there.",
    remedy="Make that node available, or [let the task move](volumes.md#bind-mounts-with-data). If you move the task "
    "with a constraint while its node is unreachable, also drain that node.",
)
FAILOVER_BLOCKED = Code(
    "failover-blocked",
    "copies",
    WARNING,
    meaning="A service writes to a volume with `on-loss=copy`, and also to a path of its node. A "
    "[failover](volume-copies.md#failover) would leave those files behind, so all services of the volume wait for a "
    "lost node.",
    remedy="Keep those files in a volume with the same copies, or on a network file system. If they are disposable, "
    "give the service its own `--lost-after`.",
)
# The other causes have their own rules, or resolve within seconds.
_CODES = {Cause.LOST: LOST, Cause.ONLY_BACKUP: ONLY_BACKUP_LEFT, Cause.SEARCH_FAILED: BACKUP_UNKNOWN}


@each_service
def awaited_volumes(view: View, service: Service) -> Findings:
    if not all_mounts(service):
        return
    tasks = (task for task in view.store.tasks.by("service", service.id) if not task.node_id and runs_or_will_run(task))
    waits = {(wait.volume, wait.cause): wait for task in tasks for wait in homes.waits(task, view.store)}
    for wait in waits.values():
        if code := _CODES.get(wait.cause):
            where = f"volume {wait.volume} on {' and '.join(wait.places)}"
            text = f"service {service.spec.annotations.name} waits for {where}: {wait.finding}"
            yield code.problem(service, text, wait.fix, part=wait.volume)


@each_service
def awaited_bind_sources(view: View, service: Service) -> Findings:
    if not service.spec.task.container.mounts:
        return
    name = service.spec.annotations.name
    for task in filter(runs_or_will_run, view.store.tasks.by("service", service.id)):
        if left := _awaited_bind_homes(view, service, task):
            paths = ", ".join(home.path for home in left)
            why = "that node is unreachable" if task.node_id else "no other available node shares it"
            text = f"service {name} waits for bind source {paths} on {left[0].hostname}: {why}"
            yield BIND_SOURCE_MISSING.problem(service, text, _ways_out(view, service, task, left[0]))
            return


def _awaited_bind_homes(view: View, service: Service, task: Task) -> list[BindHome]:
    store = view.store
    if (node := store.nodes.get(task.node_id)) is not None:
        waits = is_down(node) and is_away(node) and lost_after(service, store.cluster) == math.inf
        return bind_homes.homes_of(task, store) if waits else []
    if task.node_id or not task.HasField("bind_search") or task.bind_search.node_ids:
        return []
    return bind_homes.left_homes(task, homes.volume_bindings(task, store), store)


def _ways_out(view: View, service: Service, task: Task, home: BindHome) -> Diagnostic:
    name, node = service.spec.annotations.name, view.store.nodes.get(home.node_id)
    fix = Diagnostic(f"let it run on {home.hostname} again")
    if node is not None and node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN:
        fix += ": " + offer(f"flota node update --availability active {shell_words(home.hostname)}")
    elif apart := [one for one in homes.binding_homes(task, view.store) if one.node_id != home.node_id]:
        # A failover has taken a volume that the task reads.
        fix += ", once that node is ready: " + offer(f"flota volume move {shell_words(apart[0].name, home.hostname)}")
    if may_leave(service.spec) and not task.node_id:
        fix += "; or copy the files to the same path on a node that may run it; see: "
        return fix + offer(f"flota service explain {shell_words(name)}")
    fix += f"; or drain {home.hostname}, " if task.node_id else "; or "
    return fix + (
        "copy the files to another node, and name it: "
        f"flota service update --constraint-add node.hostname==NODE {shell_words(name)}; "
        f"or, if they are shared or disposable: flota service update --lost-after 15s {shell_words(name)}"
    )


@each_service
def blocked_failovers(view: View, service: Service) -> Findings:
    store, name = view.store, service.spec.annotations.name
    if not (volume := followed_volume(service.spec, store)):
        return
    task, claims = next_task(service), failover.host_claims(service.spec)
    left = [binding.what for binding in image_volumes.bindings(task, store)]
    for claim in claims:
        home = bind_homes.stored_home(name, expand(claim.source, task, None), store)
        if claim.is_volume or (home is not None and home.is_local):
            left.append(failover.in_words(claim))
    if left:
        text = f"service {name} cannot fail over to the copy of volume {volume}: {left[0]} stays on its node"
        command = offer(f"flota service update --lost-after 15s {shell_words(name)}")
        fix = failover.lacking_lease(service.spec, volume)
        fix += "keep those files in a volume with the same copies; or, if the service can do without them"
        fix += f", {failover.CREATE_PATH}, and run" if claims else ""
        yield FAILOVER_BLOCKED.problem(service, text, f"{fix}: " + command)


@each_service
def split_volumes(view: View, service: Service) -> Findings:
    if not service.spec.task.container.mounts:
        return
    store, name = view.store, service.spec.annotations.name
    for volume in sorted({mount.source for mount in forecast.per_node_volumes(service.spec, {}, store)}):
        holders, home = forecast.nodes_with_files(volume, store), homes.own_home(volume, name, store)
        holders = [node for node in holders if home is None or node.id == home.node_id]
        tasks = homes.mounting_in(volume, service, store)
        ids = {task.node_id for task in tasks if runs_or_will_run(task) and has_run(task)}
        others = list(filter(None, map(store.nodes.get, ids - {node.id for node in holders})))
        if holders and others:
            text = (
                f"the replicas of service {name} on {forecast.listed(others)} do not see the data of volume {volume} "
                f"on {forecast.listed(holders)}"
            )
            fix = (
                "use shared storage, or on-loss=empty for a cache; or keep the replicas with the data: "
                "flota service update --constraint-add "
                f"node.hostname=={shell_words(min(map(node_name, holders)), name)}"
            )
            yield SPLIT.problem(service, text, fix, part=volume, severity=ADVICE if home is None else WARNING)


@each_service
def renamed_volumes(view: View, service: Service) -> Findings:
    templates = {mount.source for mount in service.spec.task.container.mounts if ".Node." in mount.source}
    if not templates:
        return
    renamed = {}
    for task in view.store.tasks.by("service", service.id):
        if (node := view.store.nodes.get(task.node_id)) is None:
            continue
        names = task.status.container.node_volume_names
        for template in templates.intersection(names):
            former, present = names[template], expand(template, task, node)
            volume = lineages.reported(node, former)
            if former != present and volume is not None and not volume.is_empty:
                renamed[node_name(node), former] = f"the volume {present}" if present else "an anonymous volume"
    name = service.spec.annotations.name
    for (hostname, former), other in sorted(renamed.items()):
        text = f"new tasks of service {name} on {hostname} get {other}, without the data of volume {former}"
        fix = "give the node its former hostname or label; then: " + offer(f"flota service restart {shell_words(name)}")
        yield NAME_CHANGED.problem(service, text, fix, part=f"{former}@{hostname}")


@each_node
def changed_storage(view: View, node: Node) -> Findings:
    if node.status.state != NodeState.NODE_STATE_READY:
        return
    faults = {volume.name: volume.storage_fault or volume.last_refusal for volume in node.description.volumes}
    for home in view.store.volume_homes.by("node", node.id):
        if (volume := lineages.reported(node, home.name)) is not None:
            faults[home.name] = lineages.storage_fault(home, volume) or volume.last_refusal
        # The node's report may still show a volume that a move or a promotion has renamed.
        if home.lineage_node_id == node.id and not lineages.why_given_up(home, node):
            faults[home.name] = faults.get(home.name) or lineages.fault(home, node)
    for name, fault in sorted(faults.items()):
        if fault:
            text = f"the storage of volume {name} on {node_name(node)} {fault}"
            accept = f"flota volume create --accept --node {shell_words(node_name(node), name)}"
            fix = f"mount the right storage; or use it as it is, without any later writes: {accept}"
            if not lineages.has_writable_volumes(node):
                fix = "repair the disk, and mount it again"
            yield STORAGE_CHANGED.problem(node, text, fix, part=name)


@each_service
def hidden_volumes(view: View, service: Service) -> Findings:
    if not service.spec.task.container.mounts:
        return
    name = service.spec.annotations.name
    hidden = {one.image_path: one.target for status in _running(view, service) for one in status.hidden_volumes}
    for path, target in sorted(hidden.items()):
        text = (
            f"the image of service {name} has a VOLUME at {path}: what is written there bypasses the mount at {target}"
        )
        yield HIDDEN.problem(service, text, _how_to_mount(service, path), part=path)


@each_service
def written_copies(view: View, service: Service) -> Findings:
    if is_job(service) or not any(mount.image_writable for mount in service.spec.task.container.mounts):
        return
    name = service.spec.annotations.name
    running = _running(view, service)
    for path in sorted({path for one in running for path in one.written_paths if path not in kept_paths.reported(one)}):
        text = f"service {name} has written to its copy of {path}: its next task starts without those files"
        # An empty volume at the path itself would take the place of the shipped files.
        fix = f"if it writes to {path}/FOLDER, {_how_to_mount(service, f'{path}/FOLDER')}"
        yield ANONYMOUS.problem(service, text, fix, part=path)


def _running(view: View, service: Service) -> list[ContainerStatus]:
    tasks = filter(runs_or_will_run, view.store.tasks.by("service", service.id))
    return [task.status.container for task in tasks if task.status.state == TaskState.TASK_STATE_RUNNING]


def _how_to_mount(service: Service, path: str) -> str:
    """Return the step that mounts a named volume. A stack's next deploy would remove a mount that its file lacks."""
    if STACK in service.spec.annotations.labels:
        return f"save those files; then: `volumes: [NAME:{path}]` in the stack's file"
    mount = join_fields(["source=VOLUME", f"target={path}"])
    return (
        f"save those files; then: flota service update --mount-add {shell_words(mount, service.spec.annotations.name)}"
    )
