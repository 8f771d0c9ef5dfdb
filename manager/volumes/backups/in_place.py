"""Restores volumes in place (docs/internals/volumes.md).

    download into NAME.restored-ID ──► VolumeHome.restore is active ──► tasks stop ──► swap ──► tasks start, backup

The RPC downloads while the tasks still run, and a repeated RPC reuses complete downloads. All later steps are recorded
in the store, so the leader's loop finishes them even if the caller, the leader or the worker fails.
"""

import copy
import time
from collections.abc import Mapping
from contextlib import suppress
from random import Random

from google.protobuf.empty_pb2 import Empty

from flota.manager.homes.placement import home_writes, homes
from flota.manager.homes.states import lineages
from flota.manager.homes.states.reports import wait_for_report
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.store import Event, ReadTables, Store, Transaction, WatchClosed
from flota.manager.volumes.backups import ownership
from flota.manager.volumes.backups.finder import Finder, restore_request, services_of
from flota.manager.volumes.backups.jobs import NODE_SERVICE, BackupJobs
from flota.manager.volumes.handover.groups import Group, groups_on
from flota.manager.volumes.handover.readers import is_global_reader, replace_readers
from flota.manager.volumes.handover.writers import replace_tasks
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from flota.specs.ids import new_id
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import flag, mention, offer
from flota.specs.nodes.node_names import node_name
from flota.specs.recovery import is_isolated
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.task_states import is_terminal
from flota.specs.volumes.volume_labels import SINGLE_FILES
from flota.specs.volumes.volume_moves import is_unfinished
from flota.v1.backups_pb2 import BackupTarget, RestoreVolumeRequest, RestoreVolumeResponse
from flota.v1.objects_pb2 import Node, VolumeHome, VolumeRestore

# Seconds between checks whether the tasks have stopped.
_POLL_INTERVAL = 0.2
# The timeout in seconds for a node to report the volumes that keep the former data.
_REPORT_TIMEOUT = 10.0
_KEPT = ".replaced-"


async def restore(jobs: BackupJobs, target: BackupTarget, request: RestoreVolumeRequest) -> RestoreVolumeResponse:
    """Returns when the tasks may start on the restored data. Raises FlotaError, StoreError."""
    store, volume = jobs.store, request.location.volume
    node = _node_of(volume, request.location.node_id, store)
    active = next((home.restore for home in store.volume_homes.by("name", volume) if home.restore.active), None)
    async with Finder(jobs).holding(node, target, volume, request.snapshot_id, request.whole_set) as found:
        if not request.whole_set and (others := ", ".join(found[volume].other_volumes)):
            raise FailedPrecondition(f"this backup is consistent only with those of {others}: add --set to restore all")
        if not request.snapshot_id:
            for name, backup in found.items():
                ownership.check_readers({name: backup}, services_of(name, store), store, ownership.FOR_RESTORE)
        downloads = {name: f"{name}.restored-{backup.id[:8]}" for name, backup in found.items()}
        wanted = _plan(downloads, node, jobs.clock.now())
        if active is not None and [one.restored for one in active.swaps] == [one.restored for one in wanted.swaps]:
            # The command was interrupted, and is run again.
            wanted = active
        else:
            _check(wanted, node, store)
            for swap in wanted.swaps:
                download = restore_request(store, target, swap.name, found[swap.name], swap.restored)
                with suppress(AlreadyExists):
                    await jobs.nodes.ask(node.id, f"{NODE_SERVICE}RestoreSnapshot", download, Empty)
            await store.update(lambda tx: _begin(tx, wanted, node))
    await _until_finished(wanted, store)
    answer = _response(wanted, node, store)
    answer.MergeFrom(RestoreVolumeResponse(snapshot=found.pop(volume), others=found))
    return answer


def node_for_files(volume: str, node_id: str, tables: ReadTables) -> Node:
    """Return the node on which single files may be put back into the volume. Raises NotFound, FailedPrecondition."""
    _check_is_settled(volume, tables)
    return _node_of(volume, node_id, tables)


def overwritten_name(volume: str, now: float) -> str:
    """The name of a volume for replaced files. `undo` refuses it, because it lacks all other files."""
    return f"{volume}.overwritten-{_suffix(new_id(), now)}"


def _suffix(id: str, now: float) -> str:
    return f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime(now))}-{id[-4:]}"


async def replace(store: Store, volume: str, source: str, node: Node, now: float) -> str:
    """Give a volume the data of the volume `source`, which disappears. Raises FlotaError, StoreError.

    Returns the name under which the former data is kept.
    """
    wanted = _plan({volume: source}, node, now)
    await store.update(lambda tx: _begin(tx, wanted, node))
    await _until_finished(wanted, store)
    return wanted.swaps[0].kept


async def undo(jobs: BackupJobs, kept: str) -> RestoreVolumeResponse:
    """Undo an in-place restore for all its volumes. Raises FlotaError, StoreError.

    `kept` is one of the VOLUME.replaced-TIME volumes in which the restore kept the previous data.
    """
    store, (volume, _, suffix) = jobs.store, kept.rpartition(_KEPT)
    if not volume:
        raise InvalidArgument.of("volume", kept, f"the name VOLUME{_KEPT}TIME that the restore has printed is needed")
    if (node := next(iter(store.nodes.by("volume", kept)), None)) is None:
        raise NotFound.of("volume", kept, f"no such volume: {kept}")
    if any(one.name == kept and SINGLE_FILES in one.labels for one in node.description.volumes):
        raise FailedPrecondition(
            f"volume {kept} is not from a restore, and has only single files of volume {volume}: "
            "mount it in a container, and copy those that you need"
        )
    if lineages.reported(node, volume) is None:
        raise FailedPrecondition(f"volume {volume} is not on {node_name(node)}, which has {kept}: first move it there")
    names = {one.name for one in node.description.volumes if one.name.endswith(_KEPT + suffix)}
    swaps = (swap for home in store.volume_homes.by("name", volume) for swap in home.restore.swaps)
    if missing := [one.kept for one in swaps if one.kept.endswith(_KEPT + suffix) and one.kept not in names]:
        raise FailedPrecondition(f"volume {kept} is consistent only with {missing[0]}, which is missing")
    for name in sorted(names):
        for service in services_of(name, store):
            raise FailedPrecondition(f"volume {name} is in use by service {service.spec.annotations.name}")
    sources = {name.removesuffix(_KEPT + suffix): name for name in sorted(names)}
    wanted = _plan(sources, node, jobs.clock.now(), is_undo=True)
    await store.update(lambda tx: _begin(tx, wanted, node))
    await _until_finished(wanted, store)
    return _response(wanted, node, store)


def _response(restore: VolumeRestore, node: Node, tables: ReadTables) -> RestoreVolumeResponse:
    return RestoreVolumeResponse(
        hostname=node_name(node),
        kept={swap.name: swap.kept for swap in restore.swaps},
        service_ids=sorted({one.id for swap in restore.swaps for one in services_of(swap.name, tables)}),
    )


def _plan(sources: Mapping[str, str], node: Node, now: float, is_undo: bool = False) -> VolumeRestore:
    """`sources` maps each volume to the volume whose data it gets."""
    restore = VolumeRestore(id=new_id(), active=True, node_id=node.id)
    suffix = _suffix(restore.id, now)
    for name, source in sources.items():
        restore.swaps.add(name=name, restored=source, kept=f"{name}{_KEPT}{suffix}", undo=is_undo)
    return restore


def _node_of(volume: str, node_id: str, tables: ReadTables) -> Node:
    holders = [node for node in tables.nodes.by("volume", volume) if node_id in ("", node.id)]
    home_ids = {home.node_id for home in tables.volume_homes.by("name", volume) if home.writers}
    holders = [node for node in holders if node.id in home_ids] if home_ids else holders
    if not holders:
        where = "that node" if node_id else "no node"
        raise NotFound(
            f"volume {volume} is {'not ' if node_id else ''}on {where}: "
            + flag("--in-place", "restore it without --in-place")
        )
    if len(holders) > 1:
        names = ", ".join(sorted(map(node_name, holders)))
        raise FailedPrecondition(f"volume {volume} is on {names}: " + flag("--node", "say which with --node"))
    return holders[0]


def _check(restore: VolumeRestore, node: Node, tables: ReadTables) -> None:
    """Raise FailedPrecondition if the restore is not possible. Called before any task is stopped."""
    reported, names = {one.name: one for one in node.description.volumes}, [swap.name for swap in restore.swaps]
    for name in names:
        stored = tables.volume_homes.by("name", name)
        if any(home.writers for home in stored) and all(home.node_id != node.id for home in stored):
            raise FailedPrecondition(f"volume {name} of the set is on {stored[0].hostname}, not on {node_name(node)}")
        if name not in reported:
            command = f"flota volume create --node {shell_words(node_name(node), name)}"
            raise FailedPrecondition(f"volume {name} of the set is missing: first run `{command}`")
        if reported[name].options:
            raise FailedPrecondition(
                f"volume {name} has driver options, so its files cannot be kept under another name"
            )
        _check_is_settled(name, tables)
        for task in homes.mounting_on(name, node.id, tables):
            follows = any(home.name == name for home in homes.homes_of(task, tables))
            if not (follows or is_terminal(task) or is_global_reader(task, names, tables)):
                service = task.service_annotations.name
                raise FailedPrecondition(
                    f"several tasks may write to volume {name}: first "
                    + offer(f"flota service stop {shell_words(service)}", "run `{}`")
                )


def _check_is_settled(name: str, tables: ReadTables) -> None:
    if any(home.restore.active or is_unfinished(home.move) for home in tables.volume_homes.by("name", name)):
        raise FailedPrecondition(f"volume {name} is being moved or restored: try again when that has finished")


def _begin(tx: Transaction, restore: VolumeRestore, node: Node) -> None:
    _check(restore, tx.nodes.get(node.id) or Node(id=node.id), tx)
    for swap in restore.swaps:
        # A home without writers may be on another node, if each node has its own volume of this name.
        stored = min(tx.volume_homes.by("name", swap.name), key=lambda home: home.node_id != node.id, default=None)
        home = copy.deepcopy(stored) if stored is not None else home_writes.first_home(swap.name, node, tx)
        if stored is None and (volume := lineages.reported(node, swap.name)) is not None and volume.is_empty:
            # If the restore is abandoned, a waiting task must not mistake the empty volume for its data.
            lineages.start_anew(home)
        home.epoch += home.node_id != node.id
        home.node_id, home.hostname = node.id, node_name(node)
        home.restore.CopyFrom(restore)
        (tx.create if stored is None else tx.update)(home)


def _homes_in(restore: VolumeRestore, tables: ReadTables) -> list[VolumeHome]:
    named = (home for swap in restore.swaps for home in tables.volume_homes.by("name", swap.name))
    return [home for home in named if home.restore.id == restore.id]


async def _until_finished(restore: VolumeRestore, store: Store) -> None:
    while any(home.restore.active for home in _homes_in(restore, store)):
        with suppress(WatchClosed), store.watch("volume_home") as changes:
            await changes.next()
    if not (stored := _homes_in(restore, store)):
        raise Unavailable("the volume was removed or restored again meanwhile: see " + mention("volume ls"))
    if error := stored[0].restore.error:
        restored = ", ".join(swap.restored for swap in restore.swaps)
        raise FailedPrecondition(f"the restore was abandoned: {error}; its data is left in {restored}")

    def is_reported() -> bool:
        return all(store.nodes.by("volume", swap.kept) for swap in restore.swaps)

    # An undo that follows at once needs the kept volumes. A late report is no failure of the restore.
    await wait_for_report(store, is_reported, _REPORT_TIMEOUT)


class InPlaceRestores(KeyedController[str]):
    """Runs in-place restores. Each key is the id of the home of a restore's first volume."""

    name = "restores in place"
    kinds = ("volume_home",)
    retry_delays = 0.5, 5.0

    def __init__(self, jobs: BackupJobs, rng: Random) -> None:
        super().__init__(jobs.store, jobs.clock)
        self._nodes, self._rng = jobs.nodes, rng

    def _all_keys(self) -> list[str]:
        return [home.id for home in self._store.volume_homes if home.restore.active]

    def _keys_of(self, event: Event) -> list[str]:
        home = event.object
        if not isinstance(home, VolumeHome) or not home.restore.active:
            return []
        return [one.id for one in _homes_in(home.restore, self._store)]

    async def _reconcile(self, key: str) -> float | None:
        restore = (self._store.volume_homes.get(key) or VolumeHome()).restore
        stored = _homes_in(restore, self._store)
        if not restore.active or stored[0].id != key:
            return None
        error = ""
        if self._store.nodes.get(restore.node_id) is None or any(home.node_id != restore.node_id for home in stored):
            error = "the volume's node was lost"
        elif tasks := [task for group in _groups(restore, self._store) for task in group.placed]:
            if any(map(runs_or_will_run, tasks)):
                await self._store.update(lambda tx: self._stop_tasks(tx, restore))
            return _POLL_INTERVAL
        else:
            try:
                await self._nodes.ask(restore.node_id, f"{NODE_SERVICE}SwapVolumes", restore, Empty)
            except FailedPrecondition as refusal:
                error = str(refusal)
        await self._store.update(lambda tx: _finish(tx, restore, error, self._clock.now()))
        return None

    def _stop_tasks(self, tx: Transaction, restore: VolumeRestore) -> None:
        why = f"volume {', '.join(swap.name for swap in restore.swaps)} is restored from a backup"
        for group in _groups(restore, tx):
            replace_tasks(tx, group, why, self._clock.now(), self._rng)


def _groups(restore: VolumeRestore, tables: ReadTables) -> list[Group]:
    """Return the groups of tasks that mount the restored volumes, without tasks that only share another volume."""
    names = [swap.name for swap in restore.swaps]
    groups = groups_on(restore.node_id, tables)
    for group in groups:
        group.tasks = [task for task in group.tasks if any(homes.mounting(name, [task]) for name in names)]
    return groups


def _finish(tx: Transaction, restore: VolumeRestore, error: str, now: float) -> None:
    """End the restore on all its homes in one write, which releases the tasks of all volumes together."""
    for home in (home for home in _homes_in(restore, tx) if home.restore.active):
        changed = copy.deepcopy(home)
        changed.restore.active, changed.restore.error = False, error
        if not error:
            # Raise the epoch, so that copies of the former data rank as older than copies of the restored data.
            changed.chosen_epoch = changed.epoch = home.epoch + 1
            replace_readers(tx, home.node_id, [home.name], f"volume {home.name} was restored", now)
            _request_backups(tx, home)
        tx.update(changed)


def _request_backups(tx: Transaction, home: VolumeHome) -> None:
    """Request a new backup at each of the volume's targets, because the newest ones hold pre-restore data."""
    if any(map(is_isolated, tx.clusters)):
        return
    for stored in list(tx.backup_statuses):
        is_used = stored.HasField("last") or stored.service
        if stored.volume == home.name and stored.only_node_id in ("", home.node_id) and is_used:
            status = copy.deepcopy(stored)
            status.unsaved_restore, status.failures = home.restore.id, 0
            tx.update(status)
