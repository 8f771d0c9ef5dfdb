"""Replicates one group of volumes: one sync cycle per period, recorded in the store once the copies have it."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial

import structlog

from flota.base.background import cancel, until_any_set
from flota.base.backoff import doubled
from flota.manager.clocks.clock import Clock, seconds
from flota.manager.store import Store, StoreError
from flota.manager.volumes.copies import plan, restored_nodes
from flota.manager.volumes.copies.kept_states import with_kept_states
from flota.manager.volumes.copies.nodes import CopyNodes, Link
from flota.manager.volumes.handover.attempts import Attempts
from flota.manager.volumes.handover.faults import faults_of, is_lack_of_space, is_refusal
from flota.rpc.errors import FlotaError
from flota.specs.volumes.copies import every, pause
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.objects_pb2 import Node
from flota.v1.volume_copies_pb2 import TransferProgress
from flota.v1.volume_transfers_pb2 import PassProgress

_log = structlog.get_logger("copies")
# The delay after a failed sync cycle starts at _RETRY seconds, and doubles up to the sync period. Successful cycles are
# at least _MIN_PAUSE seconds apart.
_RETRY, _MIN_PAUSE = 1.0, 0.5
# After _FAILURES consecutive failures, other nodes are preferred for _AVOIDED seconds.
_FAILURES, _AVOIDED = 3, 300.0
# Seconds between checks of the copies while no sync cycle is due.
_CHECK_INTERVAL = 30.0


class Rounds:
    """Runs one group's sync cycles. Call `follow` with the group's current state, and `stop` at the end."""

    def __init__(self, store: Store, clock: Clock, nodes: CopyNodes, group: plan.Group) -> None:
        self.since = clock.now()
        # Equal to `since` if the copies were not behind at that time, otherwise 0.
        self.current_at = 0.0 if any(home.copy_trouble for home in group.homes) else self.since
        # The error of the last sync cycle on any node, or an empty string.
        self.fault = ""
        # The last fault of the targets, and those of them that had no space.
        self._full: tuple[str, list[str]] = "", []
        self._store = store
        self._clock = clock
        self._nodes = nodes
        self.group = group
        self._holders: list[Node] = []
        self._targets: dict[str, Node] = {}
        self._running: asyncio.Task[None] | None = None
        self._serial = self._rate = 0
        self._failures = Counter[str]()
        # By the id of each target that has not stored the cycle that was last begun.
        self._attempts = defaultdict[str, Attempts](Attempts)
        self._avoided_until: dict[str, float] = {}
        # Ids of the targets that report no copy, and of those that have answered without their recorded state.
        self._unreported: set[str] = set()
        self._vanished: set[str] = set()
        self._check_due = asyncio.Event()

    @property
    def loss(self) -> str:
        """A text about a recorded copy that has vanished and is not rebuilt yet, or an empty string."""
        hostnames = [node.description.hostname for node in self._holders if node.id in self._vanished]
        return f"{hostnames[0]} no longer has its copy" if hostnames else ""

    @property
    def failing(self) -> set[str]:
        """The nodes that have failed repeatedly, and are avoided for now."""
        return {id for id, until in self._avoided_until.items() if self._clock.now() < until}

    def transfers(self) -> Iterator[TransferProgress]:
        """Yield the progress of a long sync cycle, to each target whose line is slow or whose copy is behind."""
        homes = self.group.homes
        for node_id, attempts in self._attempts.items():
            if node_id in self._targets and attempts.sent_bytes and (attempts.is_slow_line or homes[0].copy_trouble):
                yield TransferProgress(
                    home_ids=[home.id for home in homes],
                    target_hostname=self._targets[node_id].description.hostname,
                    sent_bytes=attempts.sent_bytes,
                )

    async def follow(self, group: plan.Group, holders: list[Node]) -> None:
        """Replicate to the ready nodes in `holders`. Raises the exception that ended the previous sync task, if any."""
        if self._running is not None and self._running.done():
            ended, self._running = self._running, None
            ended.result()
        is_possible = not plan.why_no_round(group, self._store) and not any(map(plan.is_handed_over, group.homes))
        ready = [node for node in holders if plan.is_ready(node) and not plan.is_retiring(node, group)]
        targets = {node.id: node for node in ready if is_possible}
        rate = cluster.spec.volume_move_rate if (cluster := self._store.cluster) is not None else 0
        if targets.keys() != self._targets.keys() or group.mount != self.group.mount or rate != self._rate:
            await self.stop()
        self.group, self._holders, self._targets, self._rate = group, holders, targets, rate
        unreported = {node.id for node in ready if not all(plan.reports_copy(node, home) for home in group.homes)}
        if any(copy.node_id in unreported - self._unreported for copy in group.homes[0].copies):
            self._check_due.set()
        self._unreported = unreported
        if targets and self._running is None:
            self._running = asyncio.create_task(self._run(), name=f"copies of {group.homes[0].name}")

    def full_nodes(self, problem: str) -> list[str]:
        """Return the ids of the targets that have no space, if their fault is the problem that the group reports."""
        fault, node_ids = self._full
        return node_ids if problem == fault else []

    async def stop(self) -> None:
        """Cancel the running sync cycle. Each copy keeps a consistent state."""
        running, self._running = self._running, None
        await cancel(running)

    async def _run(self) -> None:
        failures = 0
        while True:
            await self._watch_copies(self._until_due())
            for attempts in self._attempts.values():
                attempts.begin()
            try:
                async with AsyncExitStack() as stack:
                    link = await self._nodes.link(self._stored().homes, list(self._targets), stack)
                    while await self._round(link):
                        failures = 0
            except (FlotaError, StoreError) as error:
                self.fault = with_kept_states(error, self.group.node_id, self._store)
            if self.fault:
                _log.warning("a sync cycle failed", volume=self.group.homes[0].name, reason=self.fault)
            if any(attempts.has_advanced for attempts in self._attempts.values()):
                failures = 0
            await asyncio.sleep(doubled(_RETRY, max(_RETRY, every(self.group.mount)), failures))
            failures += 1

    async def _watch_copies(self, duration: float) -> bool:
        """Wait for `duration` seconds. Return False as soon as a copy has vanished, as beneath a mounted disk."""
        with suppress(TimeoutError):
            async with asyncio.timeout(duration):
                while True:
                    await until_any_set(self._check_due, limit=_CHECK_INTERVAL)
                    self._check_due.clear()
                    homes, known = self._stored().homes, self._vanished
                    found = await restored_nodes.vanished_copies(homes, self._targets.values(), self._nodes)
                    self._vanished = {id for id in self._targets if found.get(id, id in known)}
                    if self._vanished - known:
                        self.fault = self.loss
                        return False
        return True

    def _stored(self) -> plan.Group:
        """The group with the copies that are recorded now."""
        group = self.group
        now = [self._store.volume_homes.get(home.id) for home in group.homes]
        homes = (new if new and new.epoch == old.epoch else old for old, new in zip(group.homes, now, strict=True))
        return plan.Group(group.service, group.slot, group.mount, tuple(homes))

    def _until_due(self) -> float:
        """Return the seconds until the next sync cycle.

        The time is computed from the stored copies, so a leader change does not reset it. A node without a copy is due
        at once.
        """
        copies = plan.common_copies(self._stored().homes)
        taken = {copy.node_id: seconds(copy.taken_at) for copy in copies if copy.node_id not in self._vanished}
        period, failed = every(self.group.mount), +self._failures
        # A failing node must not make the writer pause more often than configured.
        oldest = min([taken.get(id, 0.0) for id in self._targets if id not in failed or id in taken], default=0.0)
        last = max(taken.values(), default=0.0) if failed else oldest
        return min(max(0.0, last + period - self._clock.now()), period)

    async def _round(self, link: Link) -> bool:
        """Run one sync cycle and wait for the next. Return False if the link must be reopened."""
        group, time = self._stored(), asyncio.get_running_loop().time
        if any(plan.move_target(home) in self._targets for home in group.homes):
            # A node takes a new sync cycle as proof that the previous cycle was recorded. Cycles are never recorded for
            # a move's target.
            return False
        recorded = max(
            (one.serial for home in group.homes for one in home.copies if one.serial < MOVE_SERIALS), default=0
        )
        # Include the store's index, so that serials keep increasing after a leader change even if no sync cycle was
        # recorded.
        self._serial = serial = max(self._serial, recorded, link.last_serial, self._store.index) + 1
        began, at = time(), self._clock.now()
        outcome = await link.round(group.homes, serial, pause(group.mount), self._rate, self._record_progress)
        faults = faults_of(outcome)
        self.fault = outcome.no_state or "; ".join(
            f"{self._targets[id].description.hostname}: {with_kept_states(error, id, self._store)}"
            for id, error in faults.items()
        )
        if not outcome.no_state:
            self._full = self.fault, [id for id, error in faults.items() if is_lack_of_space(error)]
        if outcome.no_state:
            _log.warning("no state of a volume was taken", volume=group.homes[0].name, reason=outcome.no_state)
        else:
            self._count(faults)
            reached = [node for id, node in self._targets.items() if id not in outcome.faults]
            kept = [node.id for node in self._holders]
            write = partial(plan.record, group=group, nodes=reached, kept=kept, serial=serial, at=at)
            if reached and not await self._store.update(write):
                self.fault = "its home has changed"
                return False
            self._vanished -= {node.id for node in reached}
        if outcome.faults:
            return False
        return await self._watch_copies(max(began + every(group.mount) - time(), _MIN_PAUSE))

    def _record_progress(self, node_id: str, progress: PassProgress) -> None:
        self._attempts[node_id].record(progress)

    def _count(self, faults: Mapping[str, FlotaError]) -> None:
        for id in self._targets:
            if id not in faults or is_refusal(faults[id]):
                self._attempts.pop(id, None)
            if id not in faults:
                self._failures[id] = 0
            elif self._attempts[id].has_advanced:
                # Another node would have to receive the whole volume.
                self._failures[id] = 1
            else:
                self._failures[id] += 1
            if self._failures[id] >= _FAILURES:
                self._avoided_until[id] = self._clock.now() + _AVOIDED
