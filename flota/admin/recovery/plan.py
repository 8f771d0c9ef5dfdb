"""Plans a recovery from a backup target, and prints the plan."""

import copy
import io
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import BinaryIO

from flota.admin.recovery.backup_selection import full_name, unrestored_storage
from flota.admin.recovery.catalog import Catalog
from flota.admin.recovery.evidence import failed_tests, plan_recovery
from flota.admin.recovery.inventory import State, lost_volumes
from flota.admin.recovery.target_contents import (
    Contents,
    catalog_of,
    image_names,
    is_in_use,
    read_contents,
    read_targets,
    read_volumes,
    repository,
)
from flota.base import linux_calls
from flota.base.wall_time import age_of
from flota.client.text.formatting import seconds_of, since
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.snapshots import choose, in_order, unreadable_text
from flota.rpc.auth.unlock_keys import parse_unlock_key
from flota.rpc.backups import Backup, read_backup
from flota.rpc.errors import FlotaError, NotFound
from flota.specs.access.ownership import STACK
from flota.specs.constraints import node_fits, parse_all
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.stacks import reruns
from flota.specs.volumes.backup_states import is_of_former, without_former
from flota.specs.volumes.claims import claims_in
from flota.specs.volumes.writers import is_only_writer
from flota.terminal.failures import CommandFailed
from flota.terminal.output.backups import described
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.questions import read_unlock_key
from flota.v1.backups_pb2 import BackupRepository, BackupSnapshot
from flota.v1.objects_pb2 import Node, NodeDescription, Service
from flota.v1.recovery_pb2 import LostVolume, Recovery
from flota.v1.types_pb2 import Mount, NodeRole

# Seconds. A backup that is newer than this suggests that its swarm still runs.
_RECENT = 900.0
STOP_OLD_SWARM = "Stop the old swarm first: two swarms would run the same services and mix their backups."
_SOURCES = {
    LostVolume.SOURCE_EMPTY: "starts empty",
    LostVolume.SOURCE_EXISTING: "the volume that a new node has",
    LostVolume.SOURCE_COPY: "from its copy on a new node",
    LostVolume.SOURCE_SHARE: "stays on its network share",
}


@dataclass
class RecoveryPlan:
    """A recovery that has not started yet. `file` is the content of the swarm's backup."""

    recovery: Recovery
    backup: BackupSnapshot
    file: bytes
    unlock_key: str
    state: State
    targets: dict[str, Contents]
    catalog: Catalog
    warnings: list[str]


async def make_plan(
    access: BackupRepository,
    backup_id: str,
    target: str,
    unlock_key_file: BinaryIO | None,
    asked: Mapping[str, Sequence[str]],
    drill: bool,
) -> RecoveryPlan:
    """Fetch the swarm's backup and plan its recovery. Raises ResticError, FlotaError (invalid file), CommandFailed."""
    contents = await read_contents(access)
    if not (contents.swarm or contents.unreadable):
        raise CommandFailed(f"{access.url} has no backup of a swarm: `flota backup contents` lists what it holds")
    if not backup_id and len(swarms := {one.cluster_id: one for one in contents.swarm}) > 1:
        newest = "; ".join(f"{described(one)} of swarm {id}" for id, one in swarms.items())
        raise CommandFailed(f"{access.url} has backups of several swarms: choose one with --backup ID: {newest}")
    backup = choose(contents.swarm if backup_id else without_former(contents.swarm), backup_id, contents.unreadable)
    file, read = await _fetch(access, backup)
    key = read_unlock_key(unlock_key_file) if read.encrypted else ""
    state = _parse(read, key)
    target, state_target = state.target_name(access, target), ""
    targets = await _read_targets(state, access, target, {target: contents})
    for name, found in () if backup_id else sorted(targets.items()):
        if found.unreadable:
            why = f"at target {name}, the swarm's {unreadable_text(found.unreadable)}, and may be newer"
            raise CommandFailed(f"{why}: decide with --backup {backup.id[:8]}")
    places = {one.id: name for name, found in targets.items() for one in found.swarm}
    known = in_order(one for found in targets.values() for one in found.swarm if one.cluster_id == backup.cluster_id)
    if not backup_id and places[(latest := without_former(known)[-1]).id] != target:
        older, backup, state_target = backup, latest, places[latest.id]
        try:
            file, read = await _fetch(state.repositories()[state_target], backup)
            key = (key or read_unlock_key(unlock_key_file)) if read.encrypted else ""
            state = _parse(read, key)
            if target not in state.repositories():
                raise NotFound(f"it has no target {target}")
        except (ResticError, FlotaError) as error:
            raise CommandFailed(
                f"target {state_target} has the newer backup {described(backup)} of the swarm, which cannot be used "
                f"({error}): recover from that target, or decide with --backup {older.id[:8]}"
            ) from None
        kept = {name: found for name, found in targets.items() if name in state.repositories() and not found.failure}
        targets = await _read_targets(state, access, target, kept)
    catalog = catalog_of(targets, state.cluster.id)
    recovery = plan_recovery(state, read.header.created_at, catalog, asked, drill)
    recovery.MergeFrom(Recovery(backup_id=backup.id, target=target, state_target=state_target, images=backup.images))
    recovery.former_origins.extend(sorted({origin for one in known for origin in (one.origin, *one.former_origins)}))
    warnings = [*_gaps(state, recovery, catalog), *failed_tests(state, recovery, catalog)]
    for name, found in sorted(targets.items()):
        if found.unlisted:
            warnings.append(f"at target {name}, only the volumes in the swarm's backup are found: {found.unlisted}")
    if not backup_id and is_of_former(known[-1], backup):
        warnings.append(
            f"the later backup {described(known[-1])} is from the swarm that an earlier recovery has replaced: "
            f"if that one stayed in use, add --backup {known[-1].id[:8]}"
        )
    if read.header.stale:
        warnings.append(f"the swarm's backup may lack the newest changes: {read.header.stale}")
    return RecoveryPlan(recovery, backup, file, key, state, targets, catalog, warnings)


async def _read_targets(
    state: State, access: BackupRepository, target: str, known: Mapping[str, Contents]
) -> dict[str, Contents]:
    """Read the state's targets, but for those that are `known`. `access` opens `target`."""
    repositories = state.repositories() | {target: access}
    expected = {one.volume.name for one in lost_volumes(state, {})} | {one.volume for one in state.statuses} - {""}
    for name, found in known.items():
        if found.unlisted:
            await read_volumes(repositories[name], found, expected - found.volumes.keys())
    return await read_targets(repositories, known, expected)


async def _fetch(access: BackupRepository, backup: BackupSnapshot) -> tuple[bytes, Backup]:
    with os.fdopen(linux_calls.memfd_create("swarm"), "rb") as output:
        await repository(access).fetch(backup.id, output.fileno())
        output.seek(0)
        file = output.read()
    return file, read_backup(io.BytesIO(file), f"backup {backup.id[:8]}")


def _parse(backup: Backup, unlock_key: str) -> State:
    return State.parse(backup.snapshot(parse_unlock_key(unlock_key) if unlock_key else b""))


def _gaps(state: State, recovery: Recovery, catalog: Catalog) -> Iterator[str]:
    for target, why in sorted(catalog.lost_targets.items()):
        if any(one.target == target for one in state.statuses):
            yield f"target {target} cannot be read ({why}): it may have newer backups than those in this plan"
    for name in sorted(catalog.backups.keys() - {one.volume.name for one in recovery.volumes}):
        yield f"volume {name} has backups, but the swarm no longer had it: it is not restored"
    for service in state.services.values():
        mounts = service.spec.task.container.mounts
        if paths := [mount.source for mount in mounts if mount.type == Mount.TYPE_BIND]:
            yield f"service {service.spec.annotations.name} mounts {', '.join(paths)} of its node, which no backup has"
        if paths := [
            one.source
            for one in claims_in(mounts).binds.written.mounts
            if one.bind_create_source and is_only_writer(service.spec, one)
        ]:
            name = service.spec.annotations.name
            yield f"except in a drill, service {name} waits until you restore or create {', '.join(paths)} on a node"


async def signs_of_life(access: BackupRepository, contents: Contents, cluster_id: str) -> str:
    """Return the evidence that the old swarm is still writing to the target, or "" if there is none."""
    if await is_in_use(access, contents.volumes):
        return "a backup is being written to the target now"
    own = (one for one in contents.snapshots() if one.cluster_id == cluster_id)
    newest = max(own, key=lambda one: one.time.ToNanoseconds())
    if age_of(seconds_of(newest.time)) < _RECENT:
        return f"its last backup was written {since(newest.time).lower()}"
    return ""


def obstacles(plan: RecoveryPlan, mapping: Mapping[str, str], own: NodeDescription) -> Iterator[str]:
    """Yield the reasons why services would not start with only this machine and the nodes in `mapping`."""
    recovery, nodes = plan.recovery, [Node(description=own, role=NodeRole.NODE_ROLE_MANAGER)]
    for id, hostname in mapping.items():
        # Test with the lost node itself, because the recovery rewrites constraints on it to match its replacement.
        nodes.append(copy.deepcopy(plan.state.nodes[id]))
        nodes[-1].role = NodeRole.NODE_ROLE_MANAGER if hostname == own.hostname else NodeRole.NODE_ROLE_WORKER
    rules = {"the reverse proxy": plan.state.cluster.spec.front_door_constraints}
    for service in plan.state.services.values():
        rules[f"service {service.spec.annotations.name}"] = service.spec.task.placement.constraints
    is_relaxed = recovery.drill and set(mapping.values()) <= {own.hostname}
    for name, constraints in rules.items():
        if not is_relaxed and not any(node_fits(constraints, node) for node in nodes):
            yield f"no node of the plan satisfies {', '.join(constraints)} of {name}: map a lost node to one that does"
    for home in () if recovery.drill else plan.state.homes:
        for holder in (one.hostname for one in home.copies if one.node_id not in mapping):
            yield f"volume {home.name} had a copy on {holder}: if that machine has survived, add --map {holder}"
    yield from _outdated_files(plan.state, mapping)
    present = {one.name for one in own.volumes}
    for volume in recovery.volumes:
        if volume.per_node and volume.source == LostVolume.SOURCE_BACKUP and volume.lost_node_id not in mapping:
            yield f"volume {full_name(volume, recovery)} needs a replacement for its node: add --map LOST=NODE"
        elif volume.volume.name in present and volume.source != LostVolume.SOURCE_EXISTING and not volume.replace:
            yield f"this machine has a volume {volume.volume.name}, which only --volume NAME=replace overwrites"


def _outdated_files(state: State, mapping: Mapping[str, str]) -> Iterator[str]:
    """Warn of Compose files with a constraint on a lost hostname.

    The next deploy would restore that constraint, and git sync may start a deploy at once.
    """
    renamed = {node_name(state.nodes[id]).lower(): new for id, new in mapping.items()}
    for service in state.services.values():
        if not (stack := service.spec.annotations.labels.get(STACK)):
            continue
        for constraint in parse_all(service.spec.task.placement.constraints):
            old = constraint.value.lower()
            if constraint.key.lower() == "node.hostname" and (new := renamed.get(old, old)).lower() != old:
                yield (
                    f"service {service.spec.annotations.name} has the constraint {constraint}: "
                    f"change it to {new} in the Compose file of stack {stack} before its next deploy or commit"
                )


def _dated(backup: BackupSnapshot, target: str) -> str:
    return f"backup {described(backup)}{f' at {target}' if target else ''}, taken {since(backup.time).lower()}"


def possible_survivors(volume: LostVolume, state: State, mapping: Mapping[str, str]) -> list[str]:
    """Describe the data that nodes may bring when they join under their former hostnames."""
    returning = {id: name for id, name in mapping.items() if node_name(state.nodes[id]) == name}
    places = [f"the volume on {returning[volume.lost_node_id]}"] if volume.lost_node_id in returning else []
    for home in (one for one in state.homes if (one.name, one.node_id) == (volume.volume.name, volume.lost_node_id)):
        for one in (each for each in home.copies if each.node_id in returning):
            age = f", synced {since(one.taken_at).lower()} or later" if one.taken_at.seconds else ""
            places.append(f"its copy on {returning[one.node_id]}{age}")
    return places


def planned_start(service: Service, state: State, recovery: Recovery) -> str:
    """Return what the plan says about the service's start."""
    if lacking := [one for one in recovery.volumes if service.id in one.service_ids and not one.source]:
        return f"waits for {lacking[0].volume.name}"
    awaited = reruns.awaited_volumes(service, state.tasks_of, state.services.values(), state.stacks, recovery)
    if lacking := [one for one in awaited if not one.source]:
        return f"waits for {lacking[0].volume.name}, which a migration may need"
    return "restored"


def planned_rerun(service: Service, state: State, recovery: Recovery) -> str:
    """Return what the plan adds about a release command or job that has succeeded after its data was saved, or ""."""
    services, tasks = state.services.values(), state.tasks_of(service.id)
    if outdated := reruns.outdated_volumes(service, tasks, services, recovery):
        why = f"volume {full_name(outdated[0], recovery)} is older than its last success"
    elif reruns.rerun_of(service) is not None:
        why = "it has not succeeded since the previous recovery"
    else:
        return ""
    if not reruns.may_run_again(service, services, state.stacks):
        command = f"flota service update --force {shell_words(service.spec.annotations.name)}"
        return f"; the job is NOT repeated, because it runs at most once, although {why} (to repeat it: {command})"
    is_job = reruns.is_awaited_job(service, services)
    where = "in a real recovery, " if recovery.drill else ""
    return f"; {where}{'the job' if is_job else 'its release command'} runs again, because {why}"


def print_plan(plan: RecoveryPlan, mapping: Mapping[str, str], form: str | None = None) -> None:
    """Print the plan. `mapping` maps the IDs of lost nodes to the hostnames of their replacements."""
    recovery, state = plan.recovery, plan.state
    kind = "drill" if recovery.drill else "recovery"
    echo(
        f"Plan for the {kind} of swarm {state.cluster.id} from {_dated(plan.backup, recovery.state_target)}:",
        "",
        err=bool(form),
    )
    rows = [
        ("node", one.hostname, f"replaced by {mapping[one.id]}" if one.id in mapping else "removed")
        for one in recovery.nodes
    ]
    for volume in recovery.volumes:
        snapshot = plan.catalog.chosen(volume)
        other = unrestored_storage(volume) or _SOURCES.get(volume.source)
        source = f"from {_dated(snapshot, volume.target)}" if snapshot else other
        action = source or f"NOT RESTORED: {volume.problem}"
        if volume.automatic and not recovery.drill and (places := possible_survivors(volume, state, mapping)):
            action += f"; or, if it has survived and is newer, {' or '.join(places)}"
        rows.append(("volume", full_name(volume, recovery), action))
    rows += [("image", name, "from the swarm's backup") for name in image_names(plan.backup)]
    for service in sorted(state.services.values(), key=lambda one: one.spec.annotations.name):
        action = planned_start(service, state, recovery) + planned_rerun(service, state, recovery)
        rows.append(("service", service.spec.annotations.name, action))
    fields = ("Kind", "Name", "Action")
    print_rows(
        [Column(one, one.upper()) for one in fields], (dict(zip(fields, row, strict=True)) for row in rows), form
    )
    echo("", err=bool(form))
    for warning in plan.warnings:
        echo(f"Warning: {warning}", err=True)
