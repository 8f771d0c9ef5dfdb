"""Carries out what the core (core.py) asks for, with the member's disk, network and state machine.

One task handles each Ready in turn: it sends the messages that need no write, persists, sends the messages that
depended on the write, and applies. Messages and proposals that arrive during a sync are fed to the core meanwhile, and
share the next sync. Messages that depend on no write, mainly heartbeats, never wait for the disk. Once a write has
lasted a tick, a second task also replicates proposals, applies committed entries and serves reads, so that none of
these waits for this disk.

When a write fails, the loop stops until the write succeeds, and so do heartbeats, votes and acknowledgements. The other
members elect another leader, and no acknowledged data is lost.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from random import SystemRandom

import structlog

from flota.manager.raft import core
from flota.manager.raft.core import Raft, Ready, Role
from flota.manager.raft.interface import NotLeader, RaftConfig, StateMachine, Stopping, TooMuchInFlight
from flota.manager.raft.log_writer import LogWriter
from flota.manager.raft.member_state import MemberState
from flota.manager.raft.metrics import RaftMetrics
from flota.manager.raft.proposals import Proposals
from flota.manager.raft.quorum_watch import QuorumWatch
from flota.manager.raft.read_barrier import ReadBarrier
from flota.manager.raft.sender import Sender
from flota.manager.raft.snapshotter import Snapshotter
from flota.manager.raft.state_check import StateCheck
from flota.manager.raft.storage import Storage
from flota.manager.raft.ticker import Ticker
from flota.manager.raft.timings import LeaderOutage, Timings
from flota.manager.raft.transport import RaftTransport
from flota.v1.raft_pb2 import Entry

_log = structlog.get_logger("raft")
# While the disk is full: seconds between attempts to refill the log's reserved space (disk_reserve.py).
_REFILL_INTERVAL = 0.5


class Driver:
    """The loop of one member, and the parts that it drives. The owner runs the `run…` methods, and calls `close`."""

    def __init__(
        self,
        raft: Raft,
        storage: Storage,
        state_machine: StateMachine,
        transport: RaftTransport,
        metrics: RaftMetrics,
        config: Callable[[], RaftConfig],
        group_changed: Callable[[], None],
    ) -> None:
        """`group_changed` is called after each change of the configuration."""
        self._raft, self._storage, self._state_machine, self._metrics = raft, storage, state_machine, metrics
        self._config, self._group_changed = config, group_changed
        # Set this to have the core's next Ready handled, after the write in progress.
        self.wake = asyncio.Event()
        self._wake_during_write = asyncio.Event()
        self._on_reserve = asyncio.Event()
        # Ids of proposals and reads. They are never reused, because an old response can arrive late.
        ids = itertools.count(SystemRandom().getrandbits(62) << 1)
        raft.incarnation = next(ids)
        self.proposals = Proposals(ids, metrics)
        self.reads = ReadBarrier(ids)
        self.disk = LogWriter(storage, raft.hard_state(), metrics, self._disk_problem_changed, self._write_failed)
        self.snapshots = Snapshotter(raft, storage, state_machine, transport, self.disk, metrics, config, self.wake.set)
        self.sender = Sender(transport, self.snapshots.send, raft.probes)
        self.timings = Timings(raft, self.disk)
        self.quorum = QuorumWatch(raft, transport, self.disk, self.timings, config())
        self.ticker = Ticker(raft, self.timings, self.quorum, config)
        self.state = MemberState(raft, self.disk, self.quorum)
        self.state_check = StateCheck(raft, state_machine)
        # Set while this member leads.
        self.last_outage: LeaderOutage | None = None
        # The term, role and leader of which `_notice` last told.
        self._seen: tuple[object, ...] = ()

    async def close(self) -> None:
        """Fail pending proposals, and release threads and files. The loops must have ended."""
        self.proposals.fail(Stopping("this manager is stopping"))
        for thread in (self.disk.thread, *self.snapshots.threads):
            await asyncio.to_thread(thread.shutdown)
        self._storage.close()

    def _disk_problem_changed(self) -> None:
        self.state.notify()

    def _write_failed(self) -> None:
        self.proposals.fail(self.quorum.error())

    def wake_up(self) -> None:
        """Have new work handled: by `run`, or by `run_during_slow_writes` if a slow write blocks that."""
        self.wake.set()
        if self._is_write_slow():
            self._wake_during_write.set()

    def send_urgent(self) -> None:
        """Send urgent messages during a disk write. A leader with a failed disk sends none, and is replaced."""
        if self.disk.busy_since is not None and not self.disk.problem:
            self.sender.send(self._raft.urgent())

    def _is_write_slow(self) -> bool:
        since = self.disk.busy_since
        return since is not None and not self.disk.problem and time.monotonic() - since >= self._config().tick

    def fail_stalled_proposals(self) -> None:
        """Fail proposals that have waited too long, or that cannot be committed."""
        if (oldest := self.proposals.oldest) is not None:
            since = time.monotonic() - (0.0 if self.quorum.cannot_commit else self.quorum.timeout)
            if oldest <= since:
                self.proposals.fail(self.quorum.error(), since)

    async def run(self) -> None:
        """Handle each Ready, until cancelled."""
        while True:
            await self.wake.wait()
            self.wake.clear()
            self._feed()
            while ready := self._raft.ready():
                await self._handle(ready)
                self._feed()
                self._notice()
                await asyncio.sleep(0)
            self.snapshots.discard_unwanted()
            self._notice()

    async def run_during_slow_writes(self) -> None:
        """Do the work that needs no disk while `run` waits for it. Behind a quick write, work is batched instead."""
        while True:
            await self._wake_during_write.wait()
            self._wake_during_write.clear()
            while self._is_write_slow():
                self._feed()
                self.send_urgent()
                entries = self._raft.applicable()
                self._apply(entries)
                self.reads.serve(self._raft.take_reads(), self._raft.log.applied)
                self._notice()
                if not entries:
                    break
                await asyncio.sleep(0)

    async def run_while_disk_is_full(self, meanwhile: Callable[[], Awaitable[None]]) -> None:
        """Whenever the disk is full, keep trying to refill the reserve, and await `meanwhile` before each attempt."""
        while True:
            await self._on_reserve.wait()
            _log.warning("the disk is full: writing the log to its reserved space")
            while self._storage.is_on_reserve:
                await meanwhile()
                await asyncio.sleep(_REFILL_INTERVAL)
                await self.disk.thread.call(self._storage.refill_reserve)
            self._on_reserve.clear()

    def _feed(self) -> None:
        """Give the core all proposals and reads since the last Ready, as one batch."""
        if entries := self.proposals.take():
            try:
                self._raft.propose(entries)
            except core.TooMuchInFlight as error:
                self.proposals.refuse(entries, TooMuchInFlight(f"too much at once: {error}; try again in a moment"))
            except core.NotLeader:
                self.proposals.refuse(entries, NotLeader(self.quorum.leader_address))
            except core.ProposalRefused:
                # Leadership is being handed on.
                self.proposals.refuse(entries, NotLeader())
        if context := self.reads.begin_round(led=self._raft.leader != core.NO_MEMBER):
            self.ticker.set_clock()
            self._raft.read_index(context)

    async def _handle(self, ready: Ready) -> None:
        # Read the hard state now, so that it matches these entries. Messages may change it during a snapshot install.
        state = self._raft.hard_state()
        self.sender.send(ready.messages)
        if self.disk.must_write(state):
            # The report that accompanies a vote must already say since when this member has had no leader.
            self.timings.update()
        if ready.reads:
            self.reads.serve(ready.reads, self._raft.log.applied)
        restored = 0
        if ready.snapshot is not None:
            await self.snapshots.install(ready.snapshot)
            self._group_changed()
            restored = ready.snapshot.index
        # The commit of a membership change must be written too, so that the voters are known after a restart.
        regrouped = any(entry.type == Entry.TYPE_CONF_CHANGE for entry in ready.committed)
        if ready.entries or regrouped or restored or self.disk.must_write(state):
            self.state.activity.set()
            if regrouped:
                # Flush now: a removed member must learn of its removal before it stops being a peer.
                self.sender.flush()
            # Committed entries that are already on disk are applied during the write.
            early = 0 if regrouped or restored else _count_before(ready.committed, ready.entries)
            await self.disk.persist(state, ready.entries, restored, lambda: self._apply(ready.committed[:early]))
            ready.committed = [entry for entry in ready.committed if entry.index > self._raft.log.applied]
            if self._storage.is_on_reserve:
                self._on_reserve.set()
        self._raft.advance(ready)
        self.sender.send(ready.messages_after)
        self._apply(ready.committed)
        self.reads.serve([], self._raft.log.applied)
        self.snapshots.take_if_due()

    def _apply(self, entries: list[Entry]) -> None:
        # A replayed log can hold thousands of checks, and each capture visits every object.
        last_check = next((entry.index for entry in reversed(entries) if entry.checks_state), 0)
        for entry in entries:
            result: object = None
            if entry.type == Entry.TYPE_CONF_CHANGE:
                self.ticker.catch_up()
                result = self._raft.apply_conf_change(entry)
                self.state.notify()
                self._group_changed()
                if self._raft.id in self._raft.conf.removed:
                    self.state.mark_removed("removed by a change of the membership")
            elif entry.data:
                result = self._state_machine.apply(entry.index, entry.data)
                self.snapshots.bytes_since += len(entry.data)
            elif entry.index == last_check:
                self.state_check.capture(entry.index)
            self.proposals.applied(entry, result)
        if entries:
            self._raft.applied(entries[-1].index)

    def _notice(self) -> None:
        """Notify watchers of a change of term, role or leader. Fail pending proposals if another member now leads."""
        now = (self._raft.term, self._raft.role, self._raft.leader, self.state.is_leader)
        if now == self._seen:
            return
        if self._raft.role is not Role.LEADER and self._raft.leader != core.NO_MEMBER:
            # The new leader decides the fate of pending entries. With no leader, this member may still be re-elected.
            self.proposals.fail(NotLeader(self.quorum.leader_address))
        self._seen = now
        if not self._raft.leads:
            self.last_outage = None
        elif self.last_outage is None:
            self.last_outage = outage = self.timings.outage(self.quorum.reports())
            _log.info("elected", seconds_without_leader=outage.seconds, failed_elections=outage.failed_elections)
        self.timings.update()
        self.reads.forget_rounds()
        self._metrics.term.set(self._raft.term)
        self._metrics.leader.set(self.state.is_leader)
        self.state.notify()


def _count_before(committed: list[Entry], entries: list[Entry]) -> int:
    """Return how many entries of `committed` precede `entries` in the log."""
    if not entries or not committed or committed[-1].index < entries[0].index:
        return len(committed)
    return max(entries[0].index - committed[0].index, 0)
