"""The leader's loop over moves: begins those that drains and constraints need, and has a runner for each one."""

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from random import Random, SystemRandom

import structlog

from flota.base.background import TaskGroup
from flota.manager.clock import Clock
from flota.manager.orchestrator.tasks import is_news_for_tasks
from flota.manager.scheduler.node_snapshot import snapshot_of
from flota.manager.store import Event, Store, StoreError, Transaction
from flota.manager.volumes import homes
from flota.manager.volumes.moves import targets, writes
from flota.manager.volumes.moves.decide import cause_of, has_turn, retry_at
from flota.manager.volumes.moves.groups import Group, group_of, groups_on, is_wanted
from flota.manager.volumes.moves.nodes import TransferNodes
from flota.manager.volumes.moves.runner import Runner
from flota.manager.watch_loop import RETRY_DELAY, WatchLoop
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.constraints import node_fits
from flota.v1.ids import new_id
from flota.v1.objects_pb2 import Node, Task, VolumeHome, VolumeMove
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import NodeAvailability
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

_log = structlog.get_logger("moves")
# Nodes that are asked for room, and that an error names.
_MAX_ASKED, _MAX_NAMED = 5, 3
# Seconds between checks of a node whose volumes have to move, and do not; and for a node to measure them.
_RECHECK_INTERVAL, _MEASURE_LIMIT = 5.0, 600.0


class Refused(FailedPrecondition):
    """No node takes the volumes. `target_id` is one that could run their tasks, or empty."""

    def __init__(self, message: str, target_id: str = "") -> None:
        super().__init__(message)
        self.target_id = target_id


class Moves(WatchLoop):
    """A loop of the leader."""

    name = "volume moves"
    kinds = ("volume_home", "task", "node")

    def __init__(self, store: Store, clock: Clock, nodes: TransferNodes, rng: Random | None = None) -> None:
        super().__init__(store, clock)
        self._nodes = nodes
        self._rng = rng or SystemRandom()
        # By the id of their move; the last one of a volume stays for its figures.
        self.runners: dict[str, Runner] = {}
        self._running: set[str] = set()
        # Nodes to look at, with the time (wall seconds); and those for which a move is being planned.
        self._due: dict[str, float] = {}
        self._planning: set[str] = set()
        self._new_moves = False
        self._tasks: TaskGroup | None = None

    async def run(self) -> None:
        """Runs until cancelled."""
        try:
            async with TaskGroup() as self._tasks:
                await super().run()
        finally:
            self.runners, self._running, self._planning = {}, set(), set()

    async def plan(self, group: Group, only: Node | None = None) -> VolumeMove:
        """A move to the best node that can take the group, or to `only`; not stored yet. Raises Refused."""
        snapshot, reasons = await snapshot_of(self._store), []
        fitting: list[str] = []
        for node in [only] if only is not None else targets.in_order(group, snapshot, self._store):
            if why := targets.misfit(group, node, snapshot, self._store):
                reasons.append(f"{targets.name_of(node.id, self._store)}: {why}")
            elif len(fitting := [*fitting, node.id]) == _MAX_ASKED:
                break
            await asyncio.sleep(0)
        if not fitting:
            raise Refused("; ".join(reasons[:_MAX_NAMED]) or "there is no other node")
        source, why = await self._measure(group.node_id, group)
        if why := why or targets.stuck(group, source, self._store):
            raise Refused(f"{targets.name_of(group.node_id, self._store)}: {why}", fitting[0])
        reasons.clear()
        for node_id in fitting:
            target, why = await self._measure(node_id, group)
            taken = targets.promised_to(node_id, group, self._store) + targets.kept_for_promotion(
                group, node_id, target
            )
            if not (why := why or targets.lack(source, target, taken, self._store)):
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

    def _begin(self) -> Iterator[None]:
        self._new_moves = True
        for home in self._store.volume_homes:
            self._due[home.node_id] = 0.0
            yield
        for runner in self.runners.values():
            runner.changed()

    def _note(self, events: Iterable[Event]) -> None:
        matters = False
        for event in events:
            thing, old = event.object, event.old
            if isinstance(thing, Task) and thing.spec.container.mounts:
                matters = True
                self._note_task(thing)
            elif isinstance(thing, VolumeHome) and _is_news(event, thing):
                matters = self._new_moves = True
                # Others may have waited for their turn.
                self._due = dict.fromkeys([*self._due, thing.node_id], 0.0)
            elif isinstance(thing, Node):
                matters = True
                if not isinstance(old, Node) or is_news_for_tasks(old, thing):
                    self._note_node(thing)
        for id in self._running if matters else ():
            self.runners[id].changed()

    def _note_task(self, task: Task) -> None:
        if task.evicted or (is_wanted(task) and not task.node_id):
            for home in homes.homes_of(task, self._store):
                node = self._store.nodes.get(home.node_id)
                fits = node is None or (node_fits(task.spec.placement.constraints, node) and not _is_drained(node))
                if task.evicted or not fits:
                    self._due[home.node_id] = 0.0

    def _note_node(self, node: Node) -> None:
        if node.id in self._due or (_is_drained(node) and self._store.volume_homes.by("node", node.id)):
            self._due[node.id] = 0.0

    def _is_due(self) -> bool:
        return self._new_moves or any(at <= self._clock.now() for at in self._due.values())

    def _wake_at(self) -> float | None:
        return min(self._due.values(), default=None)

    async def _round(self) -> float:
        assert self._tasks is not None
        if self._new_moves:
            self._new_moves = False
            for home in self._store.volume_homes.by("moving", True):
                if home.move.id not in self._running:
                    self._running.add(home.move.id)
                    self.runners[home.move.id] = Runner(home.move, self._store, self._clock, self._nodes, self._rng)
                    self._tasks.create_task(self._run(home.move.id), name=f"move of {home.name}")
            return 0.0
        node_id = min(self._due, key=self._due.__getitem__)
        del self._due[node_id]
        try:
            await self._examine(node_id)
        except (StoreError, FlotaError) as error:
            _log.warning("cannot commit", reason=str(error))
            self._due[node_id] = self._clock.now() + RETRY_DELAY
        return 0.0

    async def _run(self, move_id: str) -> None:
        await self.runners[move_id].run()
        self._running.discard(move_id)
        kept = {home.move.id for home in self._store.volume_homes} | self._running
        self.runners = {id: runner for id, runner in self.runners.items() if id in kept}

    async def _examine(self, node_id: str) -> None:
        assert self._tasks is not None
        node, now = self._store.nodes.get(node_id), self._clock.now()
        ready = []
        for group in groups_on(node_id, self._store) if node is not None else ():
            if cause_of(group, self._store) is None:
                if any(home.move.cause and home.move.phase == VolumeMove.PHASE_FAILED for home in group.homes):
                    await self._store.update(partial(writes.forget, group=group))
                continue
            at = retry_at(group)
            self._due[node_id] = min(
                self._due.get(node_id, now + _RECHECK_INTERVAL), at if at > now else now + _RECHECK_INTERVAL
            )
            if at <= now and has_turn(group, self._store):
                ready.append(group)
        if ready and node_id not in self._planning:
            self._planning.add(node_id)
            self._tasks.create_task(self._begin_moves(node_id, ready), name="planning moves of volumes")

    async def _begin_moves(self, node_id: str, groups: list[Group]) -> None:
        try:
            for group in groups:
                if has_turn(group, self._store):
                    await self._begin_move(group)
        except (StoreError, FlotaError) as error:
            _log.warning("a move cannot begin", node=node_id, reason=str(error))
        finally:
            self._planning.discard(node_id)

    async def _begin_move(self, group: Group) -> None:
        last = group.homes[0].move
        has_failed = last.phase == VolumeMove.PHASE_FAILED and bool(last.cause)
        try:
            move = await self.plan(group)
        except Refused as error:
            target_id = error.target_id or (last.target_id if has_failed else "")
            move = VolumeMove(id=new_id(self._rng), target_id=target_id, error=str(error))
            if has_failed and not target_id and last.error == move.error:
                # No node could run its tasks, as before: that is no news, and costs nodes nothing to find out again.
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
