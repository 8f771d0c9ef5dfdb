"""The controller for copies of volumes: replicates them, reports lag, fails over, and retires former homes."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from contextlib import asynccontextmanager
from enum import Enum
from functools import partial
from random import Random

import structlog

from flota.manager.clocks.clock import Clock
from flota.manager.homes.states import lineages
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.store import Event, Store
from flota.manager.store.schema import ANY_COPIED
from flota.manager.volumes.copies import last_writes, later_states, plan, promotion, rediscovery, restored_nodes
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.manager.volumes.copies.sync_cycles import Rounds
from flota.manager.volumes.handover.groups import group_of
from flota.manager.volumes.handover.needs import unmet_need
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.messages.diagnostics import Diagnostic, Wording, diagnostic_of, mention
from flota.specs.volumes.copies import lease_of
from flota.v1.objects_pb2 import Node, VolumeHome
from flota.v1.volume_copies_pb2 import TransferProgress

_log = structlog.get_logger("copies")
# Seconds between polls while any volume has copies.
_POLL_INTERVAL = 0.5
# Seconds for which one attempt at a promotion waits for the writers on the former home to stop.
_STOP_TIMEOUT = 120.0


class _Job(Enum):
    # The job that enqueues the other jobs. Its key has no subject.
    POLL = "polling"
    # The subject is the key of a group of volumes.
    REPLICATE = "replication"
    FAIL_OVER = "failover"
    # The subject is the id of a home.
    TIDY = "cleanup"
    # The subject is the id of a home and the epoch of one of its former homes.
    RETIRE = "retiring a former home"


_Key = tuple[_Job, Hashable]
_POLL: _Key = _Job.POLL, None


class Copies(KeyedController[_Key]):
    """Each call to a node has its own key, so a node that does not answer delays no other volume."""

    name = "copies"
    kinds = ("service", "volume_home")
    batch_delay = _POLL_INTERVAL
    retry_delays = _POLL_INTERVAL, 2.0

    def __init__(self, store: Store, clock: Clock, nodes: CopyNodes, rng: Random) -> None:
        super().__init__(store, clock)
        self._nodes = nodes
        self._rng = rng
        # The groups that the last poll found, and the ids of their homes.
        self._groups: dict[Hashable, plan.Group] = {}
        self._copied: set[str] = set()
        # The store's index at the last poll, and each group's holders at that index.
        self._polled_index: int | None = None
        self._holders: dict[Hashable, list[Node]] = {}
        self._rounds: dict[Hashable, Rounds] = {}
        # By group: when this leader first saw the group's home as lost, and why automatic promotion was refused.
        self._lost_since: dict[Hashable, float] = {}
        self._refusals: dict[Hashable, Diagnostic] = {}
        # Ids of the homes whose copy is being promoted. Replicating to that copy would undo the promotion.
        self._promoted: set[str] = set()
        self._promotion_ended = asyncio.Event()

    def groups(self) -> list[plan.Group]:
        """All volumes that are to be copied."""
        # A sync cycle would change the copies that a recovery has yet to choose from.
        services = (one for one in self._store.services.by("copied", ANY_COPIED) if not one.HasField("recovery_hold"))
        return list(plan.groups(services, self._store))

    def transfers(self) -> list[TransferProgress]:
        """See `Rounds.transfers`."""
        return [transfer for rounds in self._rounds.values() for transfer in rounds.transfers()]

    async def run(self) -> None:
        """Runs until cancelled."""
        try:
            await super().run()
        finally:
            rounds, self._rounds, self._groups, self._lost_since, self._refusals = self._rounds, {}, {}, {}, {}
            await asyncio.gather(*(one.stop() for one in rounds.values()))

    def _all_keys(self) -> list[_Key]:
        self._polled_index = None
        return [_POLL]

    def _keys_of(self, event: Event) -> list[_Key]:
        return [_POLL]

    def _describe(self, key: _Key) -> str:
        job, subject = key
        group = self._groups.get(subject)
        return f"{job.value} of volume {group.homes[0].name}" if group else f"{job.value} {subject or ''}".strip()

    async def _reconcile(self, key: _Key) -> float | None:
        match key:
            case _Job.POLL, _:
                return self._poll()
            case _Job.REPLICATE, group_key if group_key in self._groups:
                await self._replicate(self._groups[group_key])
            case _Job.REPLICATE, group_key if group_key in self._rounds:
                self._lost_since.pop(group_key, None)
                self._refusals.pop(group_key, None)
                await self._rounds[group_key].stop()
                del self._rounds[group_key]
            case _Job.FAIL_OVER, group_key if group_key in self._groups:
                await self._fail_over(self._groups[group_key])
            case _Job.TIDY, str(home_id) if self._needs_tidying(home_id):
                await self._store.update(partial(plan.tidy, home_id=home_id))
            case _Job.RETIRE, (str(home_id), int(epoch)):
                await self._retire(home_id, epoch)
        return None

    def _poll(self) -> float | None:
        if self._polled_index != self._store.index:
            self._polled_index, self._holders = self._store.index, {}
            self._groups = {group.key: group for group in self.groups()}
        for group_key in self._rounds | self._groups:
            self.enqueue((_Job.REPLICATE, group_key))
        self._copied = {home.id for group in self._groups.values() for home in group.homes}
        homes = self._store.volume_homes.by("copied", ANY_COPIED)
        for home in homes:
            if self._needs_tidying(home.id):
                self.enqueue((_Job.TIDY, home.id))
            for former in home.former_homes:
                self.enqueue((_Job.RETIRE, (home.id, former.epoch)))
        return _POLL_INTERVAL if self._groups or homes or self._store.services.by("copied", ANY_COPIED) else None

    async def _replicate(self, group: plan.Group) -> None:
        now = self._clock.now()
        if (rounds := self._rounds.get(group.key)) is None:
            # After a move or a promotion, replication from the previous home must have stopped first.
            ids = {home.id for home in group.homes}
            if any(home.id in ids for other in self._rounds.values() for home in other.group.homes):
                return
            rounds = self._rounds[group.key] = Rounds(self._store, self._clock, self._nodes, group)
        holders = self._holders_of(group, now, rounds.failing)
        await rounds.follow(group, holders if self._promoted.isdisjoint(home.id for home in group.homes) else [])
        if self._is_failover_due(group) or restored_nodes.may_resume(group, self._store):
            self.enqueue((_Job.FAIL_OVER, group.key))
        text: Wording = plan.problem(group, self._store, holders, rounds.fault, rounds.since, now) or rounds.loss
        if text and now < (deadline := promotion.reboot_deadline(group, self._store)) < math.inf:
            text = (
                f"its home {group.homes[0].hostname} has shut down; a copy is promoted unless it returns by "
                f"{time.strftime('%Y-%m-%d %H:%M:%S UTC', time.gmtime(deadline))}, "
                "or at once with " + mention("volume promote", group.homes[0].name)
            )
        if promotion.awaits_daemon(group, self._store) and (text or self._has_outlasted_lease(group)):
            text = (
                f"flota on its home {group.homes[0].hostname} is stopped, locked or restarting; the volume waits while "
                f"that machine answers, or goes on without its last writes with "
                + mention("volume promote", group.homes[0].name)
            )
        elif refusal := self._refusals.get(group.key):
            text = "its home is lost, and no copy is promoted: " + refusal
        full = rounds.full_nodes(str(text))
        if not all(plan.has_problem(home, text, full) for home in group.homes):
            await self._store.update(partial(plan.set_problem, group=group, text=text, full_node_ids=full))

    def _holders_of(self, group: plan.Group, now: float, failing: set[str]) -> list[Node]:
        """Return `plan.copy_holders`, which changes only with the store while no holder is failing or away."""
        if failing or self._polled_index != self._store.index:
            return plan.copy_holders(group, self._store, now, failing)
        if group.key not in self._holders or not all(map(plan.is_ready, self._holders[group.key])):
            self._holders[group.key] = plan.copy_holders(group, self._store, now)
        return self._holders[group.key]

    def _is_failover_due(self, group: plan.Group) -> bool:
        """Whether a lost home has had a full lease period to return.

        The wait applies even if no task was running, because a promotion loses writes.
        """
        if not promotion.is_lost(group.homes, self._store):
            self._lost_since.pop(group.key, None)
            self._refusals.pop(group.key, None)
            return False
        now = self._clock.now()
        self._lost_since.setdefault(group.key, now)
        return self._has_outlasted_lease(group) and promotion.is_awaited(group, self._store, now)

    def _has_outlasted_lease(self, group: plan.Group) -> bool:
        return self._clock.now() >= self._lost_since.get(group.key, math.inf) + lease_of([group.mount])

    async def _fail_over(self, group: plan.Group) -> None:
        # Check again, because a retry runs later than the poll that enqueued this job.
        stored = self._store.volume_homes.get(group.homes[0].id)
        if stored is None or stored.node_id != group.node_id:
            return
        current_at = rounds.current_at if (rounds := self._rounds.get(group.key)) is not None else 0.0
        try:
            if await self._resume(group) or not self._is_failover_due(group):
                return
            unfit = await self.unfit_holders(group.homes)
            await self.promote(
                lambda: promotion.choose_unattended(group, self._store, self._clock.now(), current_at, unfit), True
            )
        except FlotaError as error:
            if group.key in self._lost_since:
                self._refusals[group.key] = diagnostic_of(error)
            raise

    async def unfit_holders(self, homes: Sequence[VolumeHome]) -> promotion.Unfit:
        """Ask the nodes with copies whether the tasks that follow the volumes would find all their data there."""
        store, tasks = self._store, promotion.followers(homes, self._store)
        holders = (store.nodes.get(copy.node_id) for copy in plan.common_copies(homes))
        nodes = [node for node in holders if node is not None and plan.is_ready(node)]
        needs = await asyncio.gather(*(unmet_need(tasks, node, homes, store, self._nodes.check_task) for node in nodes))
        return {node.id: why for node, why in zip(nodes, needs, strict=True) if why}

    async def _resume(self, group: plan.Group) -> bool:
        """Go on from a home that went back in time, if no copy is later. Raises FlotaError, StoreError."""
        if not restored_nodes.may_resume(group, self._store):
            return False
        async with self._without_sync_cycles({home.id for home in group.homes}):
            homes = [promotion.current(home, self._store) for home in group.homes]
            return await restored_nodes.resume(homes, self._store, self._nodes, self._clock.now())

    async def with_actual_copies(self, homes: Sequence[VolumeHome]) -> list[VolumeHome]:
        """See `restored_nodes.with_actual_copies`."""
        return await restored_nodes.with_actual_copies(homes, self._store, self._nodes)

    async def lost_homes(self, name: str, node_id: str) -> list[VolumeHome]:
        """See `rediscovery.lost_homes`."""
        return await rediscovery.lost_homes(name, node_id, self._store, self._nodes)

    async def abandoned_homes(self, home: VolumeHome, node: Node) -> list[VolumeHome]:
        """See `later_states.abandoned`. The other volumes of the home's task go with it."""
        copied = (group.homes for group in self.groups() if home in group.homes)
        moved = [other for other in group_of(home, self._store).homes if other.later_states]
        return await later_states.abandoned(next(copied, moved), node, self._nodes)

    async def promote(self, choose: Callable[[], promotion.Promotion], unattended: bool) -> promotion.Promotion:
        """Hand the volumes over to the chosen copy. Raises FlotaError, StoreError."""
        await self._stop_writers(choose)
        async with self._without_sync_cycles({home.id for home in choose().homes}):
            await self._store.catch_up()
            chosen = await last_writes.take_along(choose(), self._store, self._clock, self._nodes)
            await self._adopt(chosen)
            await self._store.update(lambda tx: promotion.promote(tx, chosen, unattended, self._clock.now()))
        _log.warning("a copy was promoted", volume=chosen.homes[0].name, node=chosen.adopted.hostname)
        return chosen

    async def _adopt(self, chosen: promotion.Promotion) -> None:
        try:
            for home in chosen.homes:
                await self._nodes.adopt(home, chosen.state_of(home))
        except FailedPrecondition as error:
            if why := promotion.explain_vanished_copies(chosen.homes, self._store):
                raise FailedPrecondition(why) from error
            raise

    @asynccontextmanager
    async def _without_sync_cycles(self, home_ids: set[str]) -> AsyncIterator[None]:
        """Reserve the homes for one promotion. Its last sync may take long, and must delay no other volume."""
        while not self._promoted.isdisjoint(home_ids):
            self._promotion_ended.clear()
            await self._promotion_ended.wait()
        self._promoted |= home_ids
        try:
            for rounds in list(self._rounds.values()):
                if any(home.id in home_ids for home in rounds.group.homes):
                    await rounds.stop()
            yield
        finally:
            self._promoted -= home_ids
            self._promotion_ended.set()

    async def _stop_writers(self, choose: Callable[[], promotion.Promotion]) -> None:
        deadline = asyncio.get_running_loop().time() + _STOP_TIMEOUT
        while (chosen := choose()).awaits_stop:
            if asyncio.get_running_loop().time() > deadline:
                raise FailedPrecondition(f"the tasks on {chosen.homes[0].hostname} are still stopping: try again")
            await self._store.update(
                partial(promotion.stop_writers, promotion=chosen, now=self._clock.now(), rng=self._rng)
            )
            await asyncio.sleep(_POLL_INTERVAL)

    def _needs_tidying(self, home_id: str) -> bool:
        home = self._store.volume_homes.get(home_id)
        if home is None or home_id in self._copied:
            return False
        return bool(home.copy_trouble) or plan.is_copied_no_longer(home, self._store)

    async def _retire(self, home_id: str, epoch: int) -> None:
        """Make a former home's node rename its outdated directory once it is ready.

        A removed node is just forgotten.
        """
        home = self._store.volume_homes.get(home_id) or VolumeHome()
        for former in (one for one in home.former_homes if one.epoch == epoch):
            node = self._store.nodes.get(former.node_id)
            if node is not None and (not plan.is_ready(node) or not lineages.has_writable_volumes(node)):
                continue
            if node is not None and former.node_id != home.node_id:
                now = self._clock.now()
                await self._store.update(
                    partial(promotion.replace_left_readers, home=home, former=former, now=now, rng=self._rng)
                )
                await self._nodes.set_aside(home, former)
                await self._store.update(
                    partial(promotion.replace_global_readers, home=home, former=former, now=self._clock.now())
                )
            await self._store.update(partial(promotion.forget_former, home_id=home.id, former=former))
