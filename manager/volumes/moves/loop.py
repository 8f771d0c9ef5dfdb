"""The controller for moves of volumes: starts those that drains, constraints and failovers require, and runs each."""

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from random import Random, SystemRandom
from typing import Literal, NamedTuple

from flota.manager.clocks.clock import Clock
from flota.manager.homes.placement import homes
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.loops.watch_loop import RETRY_DELAY
from flota.manager.orchestrator.model.tasks import is_news_for_tasks
from flota.manager.reports.availability import is_flapping, stable_from
from flota.manager.scheduler.node_snapshot import snapshot_of
from flota.manager.store import Event, Store, Transaction
from flota.manager.volumes.copies.kept_states import with_kept_states
from flota.manager.volumes.handover.free_space import transfer_shortage
from flota.manager.volumes.handover.groups import Group, group_of, groups_on
from flota.manager.volumes.handover.needs import unmet_need
from flota.manager.volumes.moves import reunions, targets, writes
from flota.manager.volumes.moves.decide import cause_of, has_turn, only_target, retry_at
from flota.manager.volumes.moves.nodes import TransferNodes
from flota.manager.volumes.moves.runner import Runner
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.constraints import constraints_hold
from flota.specs.ids import new_id
from flota.specs.messages.diagnostics import Wording, diagnostic_of, write_field
from flota.specs.messages.error_reasons import Reason
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.volumes.claims import all_mounts
from flota.v1.objects_pb2 import Node, Task, VolumeHome, VolumeMove
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import NodeAvailability
from flota.v1.volume_copies_pb2 import TransferProgress
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

# Planning asks up to _MAX_ASKED nodes for their free space. An error names up to _MAX_NAMED nodes.
_MAX_ASKED, _MAX_NAMED = 5, 3
# A node with volumes waiting to move is checked every _RECHECK_INTERVAL seconds. Measuring volumes times out after
# _MEASURE_LIMIT seconds.
_RECHECK_INTERVAL, _MEASURE_LIMIT = 5.0, 600.0


class Refused(FailedPrecondition):
    """No node can take the volumes. `target_id` is a node that could run their tasks, or empty."""

    def __init__(self, message: Wording, target_id: str = "") -> None:
        super().__init__(message)
        self.target_id = target_id


class _Key(NamedTuple):
    """A move to run, or a node whose volumes may have to move."""

    kind: Literal["move", "node"]
    id: str


class Moves(KeyedController[_Key]):
    """The controller for volume moves. RPC handlers also use it to plan a move and to report its progress."""

    name = "volume moves"
    kinds = ("volume_home", "task", "node")
    retry_delays = RETRY_DELAY, _RECHECK_INTERVAL

    def __init__(self, store: Store, clock: Clock, nodes: TransferNodes, rng: Random | None = None) -> None:
        super().__init__(store, clock)
        self._nodes = nodes
        self._rng = rng or SystemRandom()
        # Runners by move id. A volume's last runner is kept for its statistics.
        self.runners: dict[str, Runner] = {}
        self._active: list[Runner] = []
        # Ids of the nodes with volumes that have to move. A dict keeps their order the same in every simulation run.
        self._waiting: dict[str, None] = {}

    async def run(self) -> None:
        """Runs until cancelled."""
        try:
            await super().run()
        finally:
            self.runners, self._waiting = {}, {}

    def progress_times(self) -> dict[str, float]:
        """For each move that is copying data, by its id: the wall time at which it last made progress."""
        return {id: one.progressed_at for id, one in self.runners.items() if one.progressed_at is not None}

    def transfers(self) -> list[TransferProgress]:
        """Return the progress of the moves that are copying data on a slow line."""
        return [progress for runner in self._active if (progress := runner.progress_on_slow_line()) is not None]

    async def plan(self, group: Group, only: Node | None = None) -> VolumeMove:
        """A move to the best node that can take the group, or to `only`; not stored yet. Raises Refused."""
        snapshot, reasons = await snapshot_of(self._store), []
        fitting: list[str] = []
        if only is not None:
            nodes = [only]
        else:
            awaited = reunions.target_of(group, self._store) or Node()
            group = reunions.without_stranded_readers(group, self._store)
            nodes = targets.in_order(group, snapshot, self._store, self._clock.now())
            nodes.sort(key=lambda node: node.id != awaited.id or is_flapping(node, self._clock.now()))
        for node in nodes:
            why = targets.misfit(group, node, snapshot, self._store)
            if why := why or await unmet_need(group.future, node, group.homes, self._store, self._nodes.check_task):
                reasons.append(f"{targets.name_of(node.id, self._store)}: {why}")
            elif len(fitting := [*fitting, node.id]) == _MAX_ASKED:
                break
            await asyncio.sleep(0)
        if not fitting:
            raise Refused("; ".join(reasons[:_MAX_NAMED]) or "there is no other node")
        source, why = await self._measure(group.node_id, group)
        if obstacle := why or targets.stuck(group, source, self._store):
            raise Refused(f"{targets.name_of(group.node_id, self._store)}: " + obstacle, fitting[0])
        reasons.clear()
        for node_id in fitting:
            target, why = await self._measure(node_id, group)
            taken = targets.promised_to(node_id, group, self._store) + targets.kept_for_promotion(
                group, node_id, target
            )
            why = why or targets.obstacle(target, self._store)
            if not why and (shortage := transfer_shortage("the move", source, target, taken)):
                why = with_kept_states(FailedPrecondition(shortage, reason=Reason.NO_ROOM), node_id, self._store)
            if not why:
                cluster, size = self._store.cluster, sum(use.bytes for use in source.volumes.values())
                rate = cluster.spec.volume_move_rate if cluster is not None else 0
                return VolumeMove(id=new_id(self._rng), target_id=node_id, size_bytes=size, bytes_per_second=rate)
            reasons.append(f"{targets.name_of(node_id, self._store)}: {why}")
        raise Refused("; ".join(reasons[:_MAX_NAMED]), fitting[0])

    async def _measure(self, node_id: str, group: Group) -> tuple[MeasureVolumesResponse, str]:
        try:
            async with asyncio.timeout(_MEASURE_LIMIT):
                return await self._nodes.measure(node_id, group.names), ""
        except (FlotaError, TimeoutError) as error:
            return MeasureVolumesResponse(), str(error) or "it does not answer"

    def _all_keys(self) -> Iterator[_Key]:
        self._wake_runners()
        for home in self._store.volume_homes.by("moving", True):
            yield _Key("move", home.move.id)
        for home in self._store.volume_homes:
            yield _Key("node", home.node_id)

    def _keys_of(self, event: Event) -> Iterator[_Key]:
        obj, old = event.object, event.old
        node_ids: Iterable[str]
        if isinstance(obj, Task) and all_mounts(obj):
            node_ids = self._nodes_to_leave(obj)
        elif isinstance(obj, VolumeHome) and _is_news(event, obj):
            yield _Key("move", obj.move.id)
            # Other nodes may have waited for this move to end, and a failover may have left volumes behind.
            node_ids = [*self._waiting, obj.node_id, *(former.node_id for former in obj.former_homes)]
        elif isinstance(obj, Node):
            has_changed = not isinstance(old, Node) or is_news_for_tasks(old, obj)
            must_empty = _is_drained(obj) and self._store.volume_homes.by("node", obj.id)
            node_ids = [obj.id] if has_changed and (must_empty or obj.id in self._waiting) else []
        else:
            return
        self._wake_runners()
        yield from (_Key("node", node_id) for node_id in node_ids)

    def _wake_runners(self) -> None:
        for runner in self._active:
            runner.changed()

    def _nodes_to_leave(self, task: Task) -> Iterator[str]:
        """The nodes that hold volumes of `task` and may be unable to run it."""
        if task.evicted or (runs_or_will_run(task) and not task.node_id):
            for home in homes.homes_of(task, self._store):
                node = self._store.nodes.get(home.node_id)
                fits = node is None or (constraints_hold(task, node) and not _is_drained(node))
                if task.evicted or not fits or reunions.waits_after_failover(task, self._store):
                    yield home.node_id

    def _describe(self, key: _Key) -> str:
        return f"{key.kind} {targets.name_of(key.id, self._store) if key.kind == 'node' else key.id}"

    async def _reconcile(self, key: _Key) -> float | None:
        if key.kind == "node":
            return await self._examine(key.id)
        moves = {home.move.id: home.move for home in self._store.volume_homes.by("moving", True)}
        if key.id in moves:
            runner = self.runners[key.id] = Runner(moves[key.id], self._store, self._clock, self._nodes, self._rng)
            self._active.append(runner)
            try:
                await runner.run()
            finally:
                self._active.remove(runner)
            kept = {home.move.id for home in self._store.volume_homes}
            self.runners = {id: runner for id, runner in self.runners.items() if id in kept}
        return None

    async def _examine(self, node_id: str) -> float | None:
        """Begin the moves that the node's volumes need. Returns the seconds until the next check."""
        node, now = self._store.nodes.get(node_id), self._clock.now()
        ready, checks = [], []
        for group in groups_on(node_id, self._store) if node is not None else ():
            if cause_of(group, self._store) is None:
                if any(home.move.cause and home.move.phase == VolumeMove.PHASE_FAILED for home in group.homes):
                    await self._store.update(partial(writes.forget, group=group))
                if any(reunions.waits_after_failover(task, self._store) for task in group.future):
                    checks.append(now + _RECHECK_INTERVAL)
                continue
            at = max(retry_at(group), stable_from(only_target(group, self._store) or Node()))
            checks.append(min(at, now + _RECHECK_INTERVAL) if at > now else now + _RECHECK_INTERVAL)
            if at <= now:
                ready.append(group)
        if not checks:
            self._waiting.pop(node_id, None)
            return None
        self._waiting[node_id] = None
        for group in ready:
            if has_turn(group, self._store):
                await self._begin_move(group)
        return min(checks) - self._clock.now()

    async def _begin_move(self, group: Group) -> None:
        last = group.homes[0].move
        has_failed = last.phase == VolumeMove.PHASE_FAILED and bool(last.cause)
        try:
            move = await self.plan(group, only_target(group, self._store))
        except Refused as error:
            target_id = error.target_id or (last.target_id if has_failed else "")
            move = VolumeMove(id=new_id(self._rng), target_id=target_id)
            write_field(move, "error", diagnostic_of(error))
            if has_failed and not target_id and last.error == move.error:
                # There is still no node that can run the group's tasks. Rechecking is cheap, so no new failure is
                # stored.
                return
        await self._store.update(lambda tx: self._begin_if_wanted(tx, group, move))

    def _begin_if_wanted(self, tx: Transaction, group: Group, move: VolumeMove) -> None:
        cause = cause_of(group_of(group.homes[0], tx), tx)
        if cause is not None and has_turn(group, tx):
            move.cause = cause
            writes.begin(tx, group, move, self._clock.now())


def _is_drained(node: Node) -> bool:
    return node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN


def _is_news(event: Event, home: VolumeHome) -> bool:
    old = event.old
    if event.kind == StoreAction.KIND_UPDATE and isinstance(old, VolumeHome):
        return (old.epoch, old.move) != (home.epoch, home.move)
    return home.HasField("move")
