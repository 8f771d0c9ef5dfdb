"""Plans which data a recovery restores, by comparing the backed-up swarm state with later volume backups. Pure."""

import re
from collections.abc import Iterator, Mapping, Sequence

from google.protobuf.timestamp_pb2 import Timestamp

from flota.admin.recovery.backup_selection import choose_sources, do_without_lost_targets, full_name
from flota.admin.recovery.catalog import Catalog
from flota.admin.recovery.inventory import State, lost_volumes
from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.restore_results import state_of
from flota.terminal.output.backups import described
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.objects_pb2 import Service
from flota.v1.recovery_pb2 import LostVolume, Recovery

_OUTDATED = "the swarm's backup is out of date"


def plan_recovery(
    state: State, made_at: Timestamp, catalog: Catalog, asked: Mapping[str, Sequence[str]], drill: bool = False
) -> Recovery:
    """Return the lost nodes, and each volume with its source or its problem. Raises BadFlag.

    `made_at` is the time of the state's backup. When nodes have joined, set `catalog.nodes` and call `choose_sources`.
    """
    newest = {name: found[-1].snapshot for name, found in catalog.backups.items()}
    later = {name: one for name, one in newest.items() if one.time.ToNanoseconds() > made_at.ToNanoseconds()}
    volumes = lost_volumes(state, {name: name in later for name in (*newest, *catalog.errors)})
    for volume, conflict in _conflicts(state, volumes, later):
        volume.conflict = volume.conflict or conflict
    recovery = Recovery(nodes=state.lost_nodes(), volumes=volumes, drill=drill)
    do_without_lost_targets(recovery, catalog)
    choose_sources(recovery, catalog, asked)
    return recovery


def missed_backups(state: State, recovery: Recovery, catalog: Catalog, is_state_chosen: bool) -> dict[str, str]:
    """Return, by the name of each unreadable target, a backup there that may be newer than the plan's."""
    undecided = {one.volume.name for one in recovery.volumes if one.automatic and one.source}
    undecided |= set() if is_state_chosen else {""}
    missed: dict[str, str] = {}
    for status in sorted(state.statuses, key=lambda one: one.last.time.ToNanoseconds()):
        if status.target in catalog.lost_targets and status.volume in undecided and not recovery.drill:
            known = f"backup {described(status.last)} or a later one" if status.HasField("last") else "a backup"
            missed[status.target] = f"{known} of {f'volume {status.volume}' if status.volume else 'the swarm'}"
    return missed


def failed_tests(state: State, recovery: Recovery, catalog: Catalog) -> Iterator[str]:
    """Warn if a chosen backup failed its restore test. For an untested backup, the last test before it counts."""
    for volume in recovery.volumes:
        own = (one for one in state.statuses if one.volume == volume.volume.name)
        results = [each for one in own if one.only_node_id in ("", volume.lost_node_id) for each in one.test_results]
        ids = [one.snapshot.id for one in catalog.backups.get(volume.volume.name, [])]
        if (chosen := volume.snapshot_id) not in ids:
            continue
        states = {id: state_of(id, results) for id in ids[: ids.index(chosen) + 1]}
        tested = [id for id in states if states[id] != BackupSnapshot.TEST_STATE_UNTESTED]
        passed = [id for id in states if states[id] == BackupSnapshot.TEST_STATE_PASSED]
        if tested[-1:] != passed[-1:]:
            name = full_name(volume, recovery)
            earlier = "" if tested[-1] == chosen else f" is untested, and the earlier {tested[-1][:8]}"
            advice = f": --volume {name}={passed[-1][:8]} takes the last that passed" if passed else ""
            yield f"backup {chosen[:8]} of volume {name}{earlier} has failed its restore test{advice}"


def _conflicts(
    state: State, volumes: list[LostVolume], later: Mapping[str, BackupSnapshot]
) -> Iterator[tuple[LostVolume, str]]:
    """Yield the volumes whose use may have changed after the state's backup, each with the evidence."""
    services = {one.spec.annotations.name: one for one in state.services.values()}
    for volume in volumes:
        name = volume.volume.name
        if (backup := later.get(name)) is None or volume.per_node:
            continue
        known = {user for user, service in services.items() if _mounts(service, name)}
        if not backup.HasField("users"):
            # Backups from before 0.4.0 lack the volume's services, so any service may have switched to this volume.
            for one in () if known else _superseded(volumes, list(services.values()), backup, later):
                yield one, f"volume {name} was backed up after the swarm, and may have taken its place"
            continue
        for user in sorted(set(backup.users.services) - known):
            former = _superseded(volumes, [services[user]], backup, later) if user in services else []
            for one in former or [volume]:
                yield one, f"{_OUTDATED}: service {user} later mounted volume {name}"
        for user in sorted(known - set(backup.users.services)):
            yield volume, f"{_OUTDATED}: service {user} later did not mount it"


def _mounts(service: Service, name: str) -> bool:
    """Whether the service mounts the volume in any slot."""
    slots = [1, *map(int, re.findall(r"\d{1,9}", name))]
    tasks = [example_task(service, slot=slot) for slot in slots]
    return any(expand(one.source, task, None) == name for one in service.spec.task.container.mounts for task in tasks)


def _superseded(
    volumes: list[LostVolume], services: list[Service], backup: BackupSnapshot, later: Mapping[str, BackupSnapshot]
) -> list[LostVolume]:
    """Return the volumes of `services` that the volume of `backup` may have replaced.

    These have no source yet, and no backup as recent as `backup`.
    """
    ids = {one.id for one in services}
    current = {name for name, one in later.items() if one.time.ToNanoseconds() >= backup.time.ToNanoseconds()}
    return [one for one in volumes if not (one.source or ids.isdisjoint(one.service_ids) or one.volume.name in current)]
