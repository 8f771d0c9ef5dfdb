"""The leader's loop for copies: runs rounds, says which are behind, promotes, and sets former homes aside."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterable
from contextlib import suppress
from functools import partial

import structlog

from flota.base.background import cancel
from flota.manager.clock import Clock
from flota.manager.store import Store, StoreError, WatchClosed
from flota.manager.store.schema import ANY_COPIED
from flota.manager.volumes.copies import plan, promotion
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.manager.volumes.copies.rounds import Rounds
from flota.rpc.errors import FlotaError
from flota.specs.volumes.copies import lease_of
from flota.v1.objects_pb2 import VolumeCopy, VolumeHome

_log = structlog.get_logger("copies")
# Seconds between polls while any volume has copies, and before a call that failed is made again.
_POLL_INTERVAL, _RETRY = 0.5, 2.0


class Copies:
    """A loop of the leader."""

    name = "copies"

    def __init__(self, store: Store, clock: Clock, nodes: CopyNodes) -> None:
        self._store = store
        self._clock = clock
        self._nodes = nodes
        self._rounds: dict[Hashable, Rounds] = {}
        # Since when this leader has seen a group's home lost, and why its copy is not promoted.
        self._lost_since: dict[Hashable, float] = {}
        self._refusals: dict[Hashable, str] = {}
        # Calls of nodes, which must not hold up the other volumes.
        self._calls: dict[Hashable, asyncio.Task[None]] = {}
        self._promoting = asyncio.Lock()
        # Ids of the homes whose copy is being adopted: a round would take that back.
        self._promoted: set[str] = set()

    def groups(self) -> list[plan.Group]:
        """All volumes that are to be copied."""
        return list(plan.groups(self._store.services.by("copied", ANY_COPIED), self._store))

    async def run(self) -> None:
        """Runs until cancelled."""
        try:
            while True:
                try:
                    await self._poll()
                except (FlotaError, StoreError) as error:
                    _log.info("cannot commit", reason=str(error))
                await asyncio.sleep(_POLL_INTERVAL)
                await self._until_any()
        finally:
            rounds, self._rounds, self._lost_since = self._rounds, {}, {}
            calls, self._calls = self._calls, {}
            await asyncio.gather(cancel(*calls.values()), *(one.stop() for one in rounds.values()))

    def _homes(self) -> list[VolumeHome]:
        return self._store.volume_homes.by("copied", ANY_COPIED)

    async def _until_any(self) -> None:
        with suppress(WatchClosed), self._store.watch("service", "volume_home") as changes:
            while not (self._rounds or self._homes() or self._store.services.by("copied", ANY_COPIED)):
                await changes.next()

    async def _poll(self) -> None:
        groups = {group.key: group for group in self.groups()}
        for key in [key for key in self._rounds if key not in groups]:
            await self._rounds.pop(key).stop()
            self._lost_since.pop(key, None)
            self._refusals.pop(key, None)
        for key in [key for key, call in self._calls.items() if call.done()]:
            self._calls.pop(key).result()
        for group in groups.values():
            await self._examine(group)
        await self._tidy(home.id for group in groups.values() for home in group.homes)

    async def _examine(self, group: plan.Group) -> None:
        now = self._clock.now()
        if (rounds := self._rounds.get(group.key)) is None:
            rounds = self._rounds[group.key] = Rounds(self._store, self._clock, self._nodes, group)
        holders = plan.copy_holders(group, self._store, now, rounds.failing)
        await rounds.follow(group, holders if self._promoted.isdisjoint(home.id for home in group.homes) else [])
        self._fail_over(group, now)
        text = plan.problem(group, self._store, holders, rounds.fault, rounds.since, now)
        if refusal := self._refusals.get(group.key):
            text = f"its home is lost, and no copy is promoted: {refusal}"
        if any(home.copy_trouble != text for home in group.homes):
            await self._store.update(partial(plan.set_problem, group=group, text=text))

    def _fail_over(self, group: plan.Group, now: float) -> None:
        """The home has the time of a lease to return, also when no task was running: a promotion loses writes."""
        if not promotion.is_lost(group.homes, self._store):
            self._lost_since.pop(group.key, None)
            self._refusals.pop(group.key, None)
            return
        is_due = now >= self._lost_since.setdefault(group.key, now) + lease_of([group.mount])
        if is_due and promotion.is_awaited(group, self._store, now):
            self._call(group.key, partial(self._promote_unattended, group))

    async def _promote_unattended(self, group: plan.Group) -> None:
        try:
            await self.promote(lambda: promotion.choose_unattended(group, self._store, self._clock.now()), True)
        except FlotaError as error:
            if group.key in self._lost_since:
                self._refusals[group.key] = str(error)
            raise

    async def promote(self, choose: Callable[[], promotion.Promotion], unattended: bool) -> promotion.Promotion:
        """Make the chosen copy the volume. Raises FlotaError, StoreError."""
        async with self._promoting:
            await self._store.catch_up()
            chosen = choose()
            self._promoted = {home.id for home in chosen.homes}
            try:
                for home in chosen.homes:
                    await self._nodes.adopt(home, chosen.copy)
                await self._store.update(lambda tx: promotion.promote(tx, chosen, unattended, self._clock.now()))
            finally:
                self._promoted = set()
        _log.warning("a copy was promoted", volume=chosen.homes[0].name, node=chosen.copy.hostname)
        return chosen

    async def _tidy(self, copied_ids: Iterable[str]) -> None:
        copied = set(copied_ids)
        for home in self._homes():
            if home.id not in copied and (home.copy_trouble or plan.is_copied_no_longer(home, self._store)):
                await self._store.update(partial(plan.tidy, home_id=home.id))
            for former in home.former_homes:
                node = self._store.nodes.get(former.node_id)
                if node is None or plan.is_ready(node):
                    self._call((home.id, former.epoch), partial(self._set_aside, home, former))

    async def _set_aside(self, home: VolumeHome, former: VolumeCopy) -> None:
        if self._store.nodes.get(former.node_id) is not None and former.node_id != home.node_id:
            await self._nodes.set_aside(home, former)
        await self._store.update(partial(promotion.forget_former, home_id=home.id, former=former))

    def _call(self, key: Hashable, work: Callable[[], Awaitable[None]]) -> None:
        async def attempt() -> None:
            try:
                await work()
            except (FlotaError, StoreError) as error:
                _log.debug("trying again later", reason=str(error))
                await asyncio.sleep(_RETRY)

        if key not in self._calls:
            self._calls[key] = asyncio.create_task(attempt())
