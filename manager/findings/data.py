"""Findings about data that a change leaves behind, or no longer protects."""

import asyncio
from collections.abc import Iterable, Iterator
from posixpath import normpath

from flota.manager.eligibility.demand import Binding
from flota.manager.homes.placement import bind_homes, image_volumes
from flota.manager.homes.preflight import forecast
from flota.manager.homes.states import lineages
from flota.manager.operations.admission.change import Change
from flota.manager.operations.admission.image_volumes import paths_with_own_files
from flota.manager.operations.updates.rollback_volumes import left_by_renewal, left_given_up, replaced_by
from flota.manager.store import ReadTables
from flota.specs.access.passwords import hidden
from flota.specs.constraints import placement_selects
from flota.specs.findings import Finding, Severity
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer, setting
from flota.specs.networks.network_options import STABLE_ADDRESS_OPTION, keeps_address
from flota.specs.nodes.node_names import node_name
from flota.specs.services.service_tasks import is_another
from flota.specs.services.task_templates import expand
from flota.specs.task_states import is_replica
from flota.specs.volumes import kept_paths
from flota.specs.volumes.backup_rules import mount_of
from flota.specs.volumes.claims import Kind, claims_in, claims_of, volume_kind
from flota.specs.volumes.copies import is_copied
from flota.specs.volumes.failover import may_leave
from flota.specs.volumes.image_volumes import is_given_up, mount_at, target_of
from flota.specs.volumes.shipped_files import WRITE_A_COPY, shipped_at
from flota.specs.volumes.written_folders import folder_remedies, listed, written_folders
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.specs_pb2 import BackupPlan, ContainerSpec, ServiceSpec
from flota.v1.types_pb2 import KeptPath, Mount, TaskState

_MAX_ADDRESSES = 6
_NAME_IT = "keep data in a named volume"


def _about_volumes(text: str, remedy: str, severity: Severity = Severity.WARNING) -> Finding:
    return Finding(text, severity, remedy=remedy, key="volumes")


def ended_files(tables: ReadTables, change: Change, *, with_volumes: bool = False) -> Iterator[Finding]:
    """Describe the files in an image's VOLUME that a removal deletes, and the volumes that it leaves.

    The removal of a stack `with_volumes` names each volume later, when it deletes or keeps it.
    """
    if change.before is not None and change.after is None:
        for path in paths_with_own_files(tables, change.before):
            yield Finding(f"the files in its image's VOLUME {path} are deleted with it")
        for path, name in () if with_volumes else sorted(change.before.implicit_volumes.items()):
            remedy = "to delete them: " + offer(f"flota volume rm {shell_words(name)}")
            yield Finding(f"its files in {path} stay in volume {name}", remedy=remedy, key="volumes")


def restored_files(tables: ReadTables, before: Service, after: Service) -> Iterator[Finding]:
    """Describe the changed files that the next task gets back, and the implicit volumes that it leaves."""
    old, new = before.spec.task.container, after.spec.task.container
    left = left_by_renewal(before, after)
    if after.went_back and is_another(before.spec.task, after.spec.task):
        left += replaced_by(before, tables.tasks.by("service", before.id))
    left += left_given_up(after, tables)
    yield from (Finding(text, key="volumes") for text in left)
    yield from _left_beneath_mounts(tables, before, after)
    if (holder := image_volumes.holder_of(before, tables) if after.implicit_volumes else None) is None:
        return
    reports, with_new_code = kept_paths.reported(holder.status.container), []
    for path, name in sorted(after.implicit_volumes.items()):
        was_shipped, shipped = shipped_at(path, old.mounts), shipped_at(path, new.mounts)
        kept = reports.get(path, KeptPath())
        if is_given_up(path, new.mounts):
            if not is_given_up(path, old.mounts):
                yield Finding(
                    f"new tasks start without its files in {path}, which stay in volume {name}", key="volumes"
                )
            continue
        if kept.edited_files and (mount_at(path, new.mounts) is None or was_shipped is None):
            yield from _edited_files(kept, old, new)
        if shipped != was_shipped or old.image != new.image:
            with_new_code.append(kept)
    for kept, mount in image_volumes.hiding_mounts(holder, after.spec.task):
        if mount.volume_nocopy or not image_volumes.is_empty_volume(mount, holder, tables):
            text = f"the mount at {mount.target} hides the files that its task has written there"
            remedy = "to bring them along, mount a new, empty volume"
            yield Finding(f"{text}, which stay in volume {kept.volume}", remedy=remedy, key="volumes")
    if folders := written_folders(with_new_code, new.mounts):
        text = f"the new version finds what the former one has written to {listed(folders)}"
        yield Finding(text, remedy=folder_remedies(folders), key="volumes")


def _left_beneath_mounts(tables: ReadTables, before: Service, after: Service) -> Iterator[Finding]:
    """Name the volumes with the files that a removed mount has hidden, if the service has left those volumes since."""
    old, new = (set(map(target_of, one.spec.task.container.mounts)) for one in (before, after))
    if not (removed := old - new) or (holder := image_volumes.holder_of(before, tables)) is None:
        return
    left = {
        (path, kept.volume)
        for task in tables.tasks.by("service", before.id)
        for path, kept in kept_paths.reported(task.status.container).items()
        if kept.has_given_up_files and kept.volume != image_volumes.kept_at(holder, path).volume
        if any(target.startswith(f"{path}/") for target in removed)
    }
    for path, name in sorted(left):
        text = f"the files that a mount has hidden in {path} do not return: they stay in volume {name}"
        remedy = "to get them: " + offer(f"flota volume export -o hidden.tar {shell_words(name)}")
        yield Finding(text, remedy=remedy, key="volumes")


def _edited_files(kept: KeptPath, old: ContainerSpec, new: ContainerSpec) -> Iterator[Finding]:
    """Say what the change does to the files of the image or the commit that the task has changed."""
    was_shipped, shipped = shipped_at(kept.path, old.mounts), shipped_at(kept.path, new.mounts)
    has_new_files = shipped != was_shipped or (shipped is None and old.image != new.image)
    # A node of 0.12.0 restores shipped files for a variable too, and does not report them as shipped.
    is_restored = shipped is None or kept.kind == KeptPath.KIND_IMAGE_FILES or old.secrets != new.secrets
    if has_new_files or (is_restored and (old.env, old.secrets) != (new.env, new.secrets)):
        files = "files of the image" if shipped is None else "shipped files"
        text = f"{files} that its task has changed in {kept.path} may be restored"
        yield Finding(f"{text}; they are kept in {kept.volume}.replaced-TIME", key="volumes")
    if not is_restored and old.env != new.env:
        text = f"its task has changed {listed(kept.edited_files)}, which the changed variables do not restore"
        yield Finding(text, remedy=WRITE_A_COPY, key="environment")


def ended_protection(
    before: ServiceSpec, after: ServiceSpec | None, changed: Iterable[ServiceSpec | None]
) -> Iterator[Finding]:
    """Describe the backups and copies that end when `after` replaces `before`, or when the service is removed.

    Those of a removed service go on if one of the `changed` services has them.
    """
    if not (before.backups or any(map(is_copied, before.task.container.mounts))):
        return
    heirs = list(filter(None, changed)) if after is None else [after]
    kept_plans = {key: plan for heir in heirs for key, plan in _backup_plans(heir).items()}
    for (volume, target), plan in _backup_plans(before).items():
        kept = kept_plans.get((volume, target))
        if kept is not None and (kept.schedule or not plan.schedule):
            continue
        text = f"the {'scheduled ' if kept else ''}backups of volume {volume} to {target} end"
        if after is None:
            yield Finding(f"{text}; existing backups are kept")
        else:
            yield _about_volumes(text, "to keep them, add the plan again")
    copies = {
        mount.source: mount.volume_copies for heir in heirs for mount in heir.task.container.mounts if is_copied(mount)
    }
    for mount in filter(is_copied, before.task.container.mounts):
        wanted, left = mount.volume_copies, copies.get(mount.source, 0)
        text = f"volume {mount.source} is no longer copied to other nodes"
        remedy = f"to keep its copies, give its mount `volume: {{x-flota: {{copies: {wanted}}}}}`"
        if not left:
            yield Finding(text) if after is None else _about_volumes(text, remedy)
        elif left < wanted:
            yield _about_volumes(f"volume {mount.source} keeps {left} of its {wanted} copies", remedy)


def released_addresses(before: Service, after: ServiceSpec | None) -> Iterator[Finding]:
    """Describe the stable addresses that a change or a removal gives up, while data that may record them stays."""
    if not claims_of(before.spec).written:
        return
    # A fixed address comes back with the spec that names it.
    fixed = {attachment.target for attachment in before.spec.task.networks if attachment.addresses}
    attachments = filter(keeps_address, (after or ServiceSpec()).task.networks)
    kept = {attachment.target: _without_prefixes(attachment.addresses) for attachment in attachments}
    released = []
    for slot in before.slot_addresses:
        addresses = _without_prefixes(slot.addresses)
        is_kept = slot.network_id in kept and kept[slot.network_id] <= addresses
        if not is_kept and slot.network_id not in fixed:
            released += sorted(addresses)
    if released:
        shown = ", ".join(released[:_MAX_ADDRESSES]) + (", …" if len(released) > _MAX_ADDRESSES else "")
        text = f"its stable addresses ({shown}) are given up, although the data in its volumes may record them"
        stop = setting("`service stop`", "the service's button “Stop”")
        remedy = stop + " keeps them" if after is None else f"they last only with {STABLE_ADDRESS_OPTION}"
        yield Finding(text, remedy=remedy, key="networks")


def _without_prefixes(addresses: Iterable[str]) -> set[str]:
    return {address.partition("/")[0] for address in addresses}


def _backup_plans(spec: ServiceSpec) -> dict[tuple[str, str], BackupPlan]:
    """The plans by volume and target."""
    return {(mount.source, plan.to): plan for plan in spec.backups if (mount := mount_of(plan, spec)) is not None}


def unmounted(tables: ReadTables, before: Service, after: ServiceSpec) -> Iterator[Finding]:
    """Describe the storage that tasks have written to, if it is no longer mounted."""
    kept = after.task.container.mounts
    for mount in claims_of(before.spec).written.mounts:
        if any(normpath(other.source) == normpath(mount.source) for other in kept):
            continue
        replacement = next((other for other in kept if normpath(other.target) == normpath(mount.target)), None)
        # A change from one volume to another has a finding of its own.
        if replacement is not None and replacement.type == mount.type == Mount.TYPE_VOLUME:
            continue
        is_data = mount.type == Mount.TYPE_VOLUME or claims_in([mount]).lasting
        if is_data and any(task.HasField("running_since") for task in tables.tasks.by("service", before.id)):
            text = f"{mount.source} is no longer mounted, so new tasks start without the data at {mount.target}"
            if replacement is not None and replacement.source:
                text += ", unless the new source has it"
            yield _about_volumes(text, "to keep the data, mount it again")


async def of_tasks(tables: ReadTables, change: Change) -> list[Finding]:
    """Describe the data that stays on the nodes which a new placement excludes."""
    before, after = change
    if before is None or after is None or after.spec.task.placement == before.spec.task.placement:
        return []
    # The task moves as soon as a selected node can take it, so a taken port or an affinity must not hide the loss.
    has_data = claims_of(after).written.sources or image_volumes.holder_of(after, tables) is not None
    if not has_data or not any(placement_selects(after.spec, node) for node in tables.nodes):
        return []
    findings = []
    for task in tables.tasks.by("service", before.id):
        node = tables.nodes.get(task.node_id)
        is_running = is_replica(task) and task.status.state == TaskState.TASK_STATE_RUNNING
        if is_running and task.slot and node is not None and not placement_selects(after.spec, node):
            findings += [finding.but(key="deploy.placement") for finding in left_behind(tables, after.spec, task, node)]
            await asyncio.sleep(0)
    return findings


def left_behind(tables: ReadTables, spec: ServiceSpec, task: Task, node: Node) -> Iterator[Finding]:
    """Describe the data that a replica writes on its node, and that does not follow it to another one."""
    hostname = node_name(node)
    for path, report in sorted(kept_paths.reported(task.status.container).items()):
        if report.has_given_up_files and not kept_paths.is_held(report):
            text = f"the files that a mount hides in {path} stay on {hostname}, in volume {report.volume}"
            yield Finding(f"{text}, so a rollback starts without them", key="volumes")
    if ties := _image_volume_ties(tables, spec, task):
        text = f"it does not start on another node, as its files in {ties[0].what} stay on {hostname}"
        remedy = f"to make them movable, mount a named volume there while {hostname} is active"
        yield Finding(
            text, remedy=f"{remedy}; " + setting("--lost-after", "x-flota.lost_after") + " starts it without them"
        )
        return
    remedy = f"to keep the service with its data, constrain it to node.hostname=={hostname}"
    without = f"its tasks go on without the data on {hostname}"
    per_node = {mount.source for mount in forecast.per_node_volumes(spec, {}, tables) if not mount.volume_node_affinity}
    kept = set() if may_leave(spec) else {home.path for home in bind_homes.homes_of(task, tables)}
    waits = f"does not move: unless it is on a network file system, the task waits for {hostname}"
    way_out = "copy it to another node, and name that in a constraint"
    for mount in claims_of(task).volumes.written.mounts:
        name = expand(mount.source, task, node)
        volume = lineages.reported(node, name)
        # A node reports a new volume only with its next heartbeat.
        options = mount.volume_driver.options if volume is None else volume.options
        if expand(options.get("device", ""), task, node) in kept:
            yield Finding(f"volume {name} {waits}", remedy=way_out, key="volumes")
        elif volume_kind(options) is Kind.DEVICE:
            yield _about_volumes(
                f"volume {name} does not move: unless {hidden('device', options['device'])} is shared, {without}",
                remedy,
            )
        elif name in per_node and volume is not None and not volume.is_empty:
            yield _about_volumes(f"volume {name} does not move, because it has no single writer: {without}", remedy)
    for path in (expand(mount.source, task, node) for mount in claims_of(task).binds.written.mounts):
        if path in kept:
            yield Finding(f"bind source {path} {waits}", remedy=way_out, key="volumes")
        else:
            yield _about_volumes(
                f"bind source {path} does not move: unless it is shared, its data stays on {hostname}", remedy
            )
    for target in _anonymous_targets(task):
        yield _about_volumes(f"the anonymous volume at {target} does not move: {without}", _NAME_IT, Severity.NOTE)


def _image_volume_ties(tables: ReadTables, spec: ServiceSpec, task: Task) -> list[Binding]:
    return image_volumes.bindings(Task(service_id=task.service_id, slot=task.slot, spec=spec.task), tables)


def replaced_in_place(task: Task) -> Iterator[Finding]:
    """Describe the data that a replacement task lacks even on the same node."""
    for target in _anonymous_targets(task):
        yield _about_volumes(f"the replacement task gets a new anonymous volume at {target}", _NAME_IT, Severity.NOTE)


def _anonymous_targets(task: Task) -> Iterator[str]:
    for mount in task.spec.container.mounts:
        if mount.type == Mount.TYPE_VOLUME and not (mount.source or mount.read_only or _holds_dependencies(mount)):
            yield mount.target


def _holds_dependencies(mount: Mount) -> bool:
    """Whether an anonymous volume only keeps a mount of source code from hiding the image's packages."""
    return mount.target.rstrip("/").endswith(("/node_modules", "/vendor", "/.venv"))
