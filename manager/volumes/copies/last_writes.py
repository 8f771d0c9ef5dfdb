"""Takes the writes that a copy lacks along into its promotion, as far as any node can still read them."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

import structlog

from flota.manager.clocks.clock import Clock, timestamp
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables, Store, Transaction
from flota.manager.volumes.copies import plan, surveys
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.manager.volumes.copies.promotion import Promotion, current, why_no_start
from flota.manager.volumes.copies.rediscovery import common_serial
from flota.manager.volumes.handover.receive_requests import receive_request
from flota.manager.volumes.handover.transfers import STALL_LIMIT, last_pass
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.lineage import created_at_of
from flota.specs.volumes.states import compare, compare_directories, is_before_copy, lacks, of_sync_cycle
from flota.specs.volumes.volume_moves import MOVE_SERIALS, newest_state
from flota.v1.objects_pb2 import Node, VolumeCopy, VolumeHome
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

_log = structlog.get_logger("copies")
# A last sync that fails with an error is tried this many times, so many seconds apart.
_ATTEMPTS, _RETRY_DELAY = 3, 2.0
# Before the first report of progress, the target reads its whole copy. It may be this slow, per second.
_MIN_BYTES, _MIN_FILES = 20 << 20, 200


class _LostWrites(Exception):
    """The home's disk may return wrong data without an error."""


async def take_along(chosen: Promotion, store: Store, clock: Clock, nodes: CopyNodes) -> Promotion:
    """Return the promotion of the newest state that can be had. Raises FailedPrecondition, StoreError."""
    if serial := await _unrecorded_cycle(chosen, store, nodes):
        # The time of the cycle is not known, but it has all that the recorded one has.
        cycle = chosen.adopted
        cycle.serial = serial
        chosen = await store.update(partial(_record, chosen=chosen, state=cycle))
    synced = await _sync(chosen, store, clock, nodes)
    return synced or replace(chosen, newer=await _pass_of_failed_move(chosen, store, nodes))


async def _unrecorded_cycle(chosen: Promotion, tables: ReadTables, nodes: CopyNodes) -> int:
    """Return the serial of a complete sync cycle that the copy's node holds back for lack of a record, or 0."""
    node_id = chosen.copy.node_id
    answers = await surveys.ask(nodes, [tables.nodes.get(node_id)], [home.name for home in chosen.homes])
    copies = []
    for home in chosen.homes:
        copy = answers.get(node_id, MeasureVolumesResponse()).copies.get(home.name)
        if copy is None or copy.epoch != home.epoch or created_at_of(copy.created) != home.lineage.created_at:
            return 0
        copies.append(copy)
    cycle = VolumeCopy(epoch=chosen.homes[0].epoch, serial=common_serial(copies))
    is_held = any(copy.held_serial == cycle.serial for copy in copies)
    is_later = compare(of_sync_cycle(cycle), of_sync_cycle(chosen.copy)).is_later
    return cycle.serial if is_held and is_later else 0


async def _sync(chosen: Promotion, store: Store, clock: Clock, nodes: CopyNodes) -> Promotion | None:
    """Send the stopped volumes to the chosen copy if their home can be read, and return the promotion of that state.

    The target holds the passes back until it adopts them, so a failure leaves its copies as they were, and returns
    None. Raises FailedPrecondition if a home has changed, and StoreError.
    """
    for attempt in range(_ATTEMPTS):
        if not _is_readable(chosen.homes, store):
            break
        if attempt:
            await asyncio.sleep(_RETRY_DELAY)
        began = clock.now()
        try:
            serial = await _send(chosen.homes, chosen.copy.node_id, store, nodes)
        except TimeoutError:
            _log.warning("the last sync made no progress", volume=chosen.homes[0].name)
            break
        except _LostWrites:
            _log.warning("no last sync: the disk has failed writes, and may return zeros", volume=chosen.homes[0].name)
            break
        except FlotaError as error:
            _log.warning("the last sync failed", volume=chosen.homes[0].name, reason=str(error))
        else:
            state = VolumeCopy(serial=serial, taken_at=timestamp(began), is_last_sync=True)
            return await store.update(partial(_record, chosen=chosen, state=state))
    return None


def _is_readable(homes: Sequence[VolumeHome], tables: ReadTables) -> bool:
    node = tables.nodes.get(homes[0].node_id) or Node()
    return plan.is_ready(node) and all(lineages.is_readable(home, node) for home in homes)


async def _send(homes: Sequence[VolumeHome], target_id: str, store: Store, nodes: CopyNodes) -> int:
    """Send each volume in one pass, and return the serial of that state.

    Raises FlotaError, TimeoutError, _LostWrites.
    """
    names = [home.name for home in homes]
    async with asyncio.timeout(STALL_LIMIT):
        target = await nodes.states(target_id, names)
        source = await nodes.measure(homes[0].node_id, names, check_writes=True)
    if any(use.has_write_errors for use in source.volumes.values()):
        raise _LostWrites
    for home in homes:
        _check_order(home, source.volumes[home.name], target.copies[home.name])
    serials = [use.serial for use in source.volumes.values()]
    serials += (copy.serial for home in homes for copy in home.copies)
    serial = max(one for one in (store.index, *serials) if one < MOVE_SERIALS) + 1
    # The source keeps each volume locked until all transfers end.
    async with AsyncExitStack() as transfers:
        for home in homes:
            use = source.volumes[home.name]
            # A transfer undoes an adoption on its target, so it must never follow a stored promotion.
            await store.catch_up()
            request = receive_request(current(home, store), use, target_id)
            request.whole = request.held = True
            async with asyncio.timeout(STALL_LIMIT):
                run = await transfers.enter_async_context(nodes.transfer(target_id, request))
            async for _ in last_pass(run, serial, preparation=use.bytes / _MIN_BYTES + use.files / _MIN_FILES):
                pass
    return serial


def _check_order(home: VolumeHome, source: MeasureVolumesResponse.Use, copy: MeasureVolumesResponse.Use) -> None:
    """Raise FailedPrecondition unless the home's data descends from the copy."""
    if lacks(source, copy) or is_before_copy(source, newest_state(home)):
        raise FailedPrecondition(f"the copy of volume {home.name} may have writes that its home lacks")


def _record(tx: Transaction, chosen: Promotion, state: VolumeCopy) -> Promotion:
    """Record a newer state of the chosen copy, so that any leader adopts the same state of all the volumes."""
    homes = []
    for planned in chosen.homes:
        home = current(planned, tx)
        written = plan.changed(home)
        record = VolumeCopy(node_id=chosen.copy.node_id, hostname=chosen.copy.hostname)
        record.MergeFrom(state)
        record.epoch = home.epoch
        plan.set_copies(written, [record, *(copy for copy in home.copies if copy.node_id != record.node_id)])
        tx.update(written)
        homes.append(written)
    synced = next(copy for copy in homes[0].copies if copy.node_id == chosen.copy.node_id)
    return replace(chosen, homes=tuple(homes), copy=synced, newer=synced)


async def _pass_of_failed_move(chosen: Promotion, tables: ReadTables, nodes: CopyNodes) -> VolumeCopy | None:
    """Return a complete last pass that is newer than the chosen copy. The home was lost before its move's commit."""
    first, names = chosen.homes[0], [home.name for home in chosen.homes]
    if lineages.is_abandoned(first):
        return None
    holders = surveys.other_holders(first, tables)
    answers = await surveys.ask(nodes, holders, names)
    if (newest := answers.get(chosen.copy.node_id)) is None:
        return None
    best = None
    for node in (holder for holder in holders if holder.id in answers):
        passes = {home.name: _newer_pass(home, answers[node.id], newest) for home in chosen.homes}
        serial, *others = {use.serial for use in passes.values()}
        # The time of the pass is not recorded, but it has all that the chosen copy has.
        state = chosen.adopted
        state.node_id, state.hostname, state.epoch, state.serial = node.id, node_name(node), first.epoch, serial
        is_allowed = node.id == chosen.copy.node_id or not (chosen.is_named or why_no_start(first, state, tables))
        if serial and not others and is_allowed:
            best, newest = state, MeasureVolumesResponse(copies=passes)
    return best


def _newer_pass(
    home: VolumeHome, node: MeasureVolumesResponse, newest: MeasureVolumesResponse
) -> MeasureVolumesResponse.Use:
    """Return a node's last pass from this home if it contains the state in `newest`, or else an empty state."""
    base = newest.copies.get(home.name) or newest.volumes.get(home.name)
    # An adoption has raised the epoch.
    for use, epoch in ((node.volumes.get(home.name), home.epoch + 1), (node.copies.get(home.name), home.epoch)):
        if base is None or use is None or use.serial <= MOVE_SERIALS or use.epoch != epoch:
            continue
        has_later_cycle = use.held_serial or use.has_journal
        if not has_later_cycle and not use.obstacle and (use == base or compare_directories(base, use).is_contained):
            return use
    return MeasureVolumesResponse.Use()
