"""Snapshots and keys of a running member: takes, sends, receives and installs snapshots, and renews keys.

Theory of operation. A serialized state is never in memory as a whole: it goes in pieces from the state machine into a
file, from that file to another member, there into a file again (a draft, synced before it is reported), and from the
file into that member's state machine. A received snapshot stays a draft until the core has said whether it wants it.

To renew keys, it begins a new segment at once, and takes a snapshot that replaces all files under the old keys.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import structlog

from flota.base import conditions
from flota.base.background import TaskGroup
from flota.base.conditions import Code
from flota.manager.raft.core import Raft
from flota.manager.raft.incoming_snapshot import IncomingSnapshot
from flota.manager.raft.interface import RaftConfig, StateMachine, StorageCorrupt
from flota.manager.raft.log_writer import LogWriter
from flota.manager.raft.metrics import RaftMetrics
from flota.manager.raft.progress import ProgressState
from flota.manager.raft.storage import Storage
from flota.manager.raft.transport import RaftTransport
from flota.rpc.errors import FlotaError
from flota.v1.raft_pb2 import RaftMessage, SnapshotMeta

# Subjects of node conditions.
_SAVING, _COMPACTING = "saving the manager's snapshot", "compacting the manager's log"
_log = structlog.get_logger("raft")
T = TypeVar("T")
# Seconds before a failed operation is tried again.
_PAUSE = 2.0
_PAUSE_IN_SENDING = 0.5


class Snapshotter:
    """See the module's docstring. Its threads are to be shut down."""

    def __init__(
        self,
        raft: Raft,
        storage: Storage,
        state_machine: StateMachine,
        transport: RaftTransport,
        disk: LogWriter,
        metrics: RaftMetrics,
        config: Callable[[], RaftConfig],
        wake: Callable[[], None],
    ) -> None:
        """`config` may change at any time. `wake` is called when the core has a new Ready."""
        self._raft, self._storage, self._state_machine, self._transport = raft, storage, state_machine, transport
        self._disk, self._metrics, self._config, self._wake = disk, metrics, config, wake
        # Own snapshots are written in parallel with those that are sent and received.
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="raft-snapshot")
        self._carrier = ThreadPoolExecutor(1, thread_name_prefix="raft-carrier")
        self.threads = self._writer, self._carrier
        # Tasks that send and take snapshots; None: the member does not run.
        self.tasks: TaskGroup | None = None
        # Received snapshots that the core has not decided on yet, by index and term.
        self._arrived: dict[tuple[int, int], IncomingSnapshot] = {}
        # Bytes of the entries applied since the newest snapshot was begun.
        self.bytes_since = 0
        self._taking = False
        # A snapshot is due, whatever the log's length.
        self._wanted = False
        # Files up to this index must be replaced by files under the newest keys; None: none.
        self._resealing: int | None = raft.log.last_index if len(storage.keys.ids) > 1 else None

    # Receiving.

    def begin(self, message: RaftMessage) -> IncomingSnapshot:
        """Another member begins to send a snapshot."""
        return IncomingSnapshot(message.snapshot, self._storage.snapshots, self._carrier, self._disk.report_failure)

    def arrived(self, meta: SnapshotMeta, arrival: IncomingSnapshot) -> None:
        """A snapshot is complete and on the disk: keep it until the core says whether it wants it."""
        if (other := self._arrived.get((meta.index, meta.term))) is not None:
            other.discard()
        self._arrived[meta.index, meta.term] = arrival

    def discard_unwanted(self) -> None:
        """Delete the received snapshots that the core does not want."""
        for arrival in self._arrived.values():
            arrival.discard()
        self._arrived.clear()

    async def install(self, meta: SnapshotMeta) -> None:
        """Replace the state here by one that has arrived."""
        arrival = self._arrived.pop((meta.index, meta.term))
        keep = self._config().max_snapshots
        await self._disk.retry_until_written(lambda: self._storage.keep_snapshot(arrival.draft, keep))
        # Reading it takes a second for 50,000 tasks, and the other members wait for our heartbeats.
        self._disk.busy_since = time.monotonic()
        replace = await self._disk.thread.call(lambda: self._state_machine.reader(self._storage.state(), meta.index))
        replace()
        self.bytes_since = 0
        _log.info("restored a snapshot", index=meta.index, bytes=arrival.size)

    # Sending.

    def send(self, message: RaftMessage) -> None:
        """Send the newest snapshot to a member, and tell the core how that went."""
        if self.tasks is not None:
            self.tasks.create_task(self._send(message))

    async def _send(self, message: RaftMessage) -> None:
        ok = False
        try:
            meta, pieces = await self._carry(self._storage.newest_snapshot)
            message.snapshot.CopyFrom(meta)
            _log.info("sending a snapshot", to=f"{message.to:x}", index=meta.index)
            await self._transport.deliver_snapshot(message, self._read(pieces))
            ok = True
        except FlotaError as error:
            _log.warning("a snapshot was not delivered", to=f"{message.to:x}", reason=str(error))
        except (OSError, StorageCorrupt) as error:
            # The state is in memory, too.
            _log.error("the snapshot cannot be read: taking another one", reason=str(error))
            self._wanted = True
            self.take_if_due()
        if not ok:
            await asyncio.sleep(_PAUSE_IN_SENDING)
        self._raft.report_snapshot(message.to, ok)
        self._wake()

    async def _read(self, pieces: Generator[bytes, None, None]) -> AsyncIterator[bytes]:
        while (piece := await self._carry(lambda: next(pieces, None))) is not None:
            yield piece

    def _carry(self, call: Callable[[], T]) -> "asyncio.Future[T]":
        return asyncio.get_running_loop().run_in_executor(self._carrier, call)

    # Taking.

    def take_if_due(self) -> None:
        """Begin a snapshot if the log has become long, or old keys must be replaced."""
        log, config = self._raft.log, self._config()
        reseals = self._resealing is not None and log.applied >= self._resealing
        due = (
            reseals
            or self._wanted
            or log.applied - log.snapshot.index >= config.snapshot_entries
            or self.bytes_since >= config.snapshot_bytes
        )
        # A snapshot from the leader may be on its way in: then the state here is not the log's.
        whole = log.applied >= log.snapshot.index
        if due and whole and not self._taking and self.tasks is not None:
            self._taking, self._wanted = True, False
            self.bytes_since = 0
            term = log.term(log.applied)
            assert term is not None
            meta = SnapshotMeta(index=log.applied, term=term, conf_state=self._raft.conf)
            self.tasks.create_task(self._take(meta, self._state_machine.snapshot(), reseals))

    async def _take(self, meta: SnapshotMeta, write: Callable[[], Iterable[bytes]], reseals: bool) -> None:
        log, keep = self._raft.log, 1 if reseals else self._config().max_snapshots
        try:
            with self._metrics.snapshot_seconds.time():
                await asyncio.get_running_loop().run_in_executor(
                    self._writer, lambda: self._storage.save_snapshot(meta, write(), keep)
                )
        except OSError as error:
            _log.error("a snapshot cannot be saved", reason=str(error))
            conditions.report(Code.COMPONENT_FAILING, _SAVING, str(error))
            # The reason why it was due was reset above.
            self._wanted = True
            await asyncio.sleep(_PAUSE)
            return
        finally:
            self._taking = False
        conditions.clear(Code.COMPONENT_FAILING, _SAVING)
        if reseals:
            await self._reseal(meta.index)
            self.take_if_due()
        if meta.index <= log.snapshot.index:
            return
        log.took_snapshot(meta)
        # A follower that is being sent a snapshot needs the entries after it next: keep them.
        sending = (one for one in self._raft.progress.values() if one.state is ProgressState.SNAPSHOT)
        config = self._config()
        surplus = max(meta.index - config.keep_entries, log.index_before_last(config.keep_bytes, meta.index))
        behind = min(surplus, log.applied, *(one.snapshot_index for one in sending))
        if behind >= log.first_index:
            log.compact(behind)
            try:
                await self._disk.thread.call(lambda: self._storage.release(behind))
                conditions.clear(Code.COMPONENT_FAILING, _COMPACTING)
            except OSError as error:
                _log.error("what a snapshot covers cannot be removed yet", reason=str(error))
                conditions.report(Code.COMPONENT_FAILING, _COMPACTING, str(error))
        self._metrics.snapshots.inc()

    # Keys.

    async def renew_keys(self, kek: bytes | None) -> None:
        """Renew the keys: new records use them at once, existing files are replaced by a new snapshot.

        `kek` stays off the disk (autolock); None: the directory opens without a key from outside. Raises OSError.
        """
        try:
            await self._disk.thread.call(lambda: self._storage.renew_keys(kek))
        finally:
            # The keys may have been renewed although the write under them failed: the rest must follow.
            if len(self._storage.keys.ids) > 1:
                self._resealing = self._raft.log.last_index
        self.take_if_due()

    async def _reseal(self, index: int) -> None:
        """Remove the files sealed with older keys, then those keys. Retried with the next snapshot if it fails."""

        def finish() -> tuple[bool, bool]:
            self._storage.release(index)
            return self._storage.forget_old_keys(), self._storage.newest_snapshot_is_current()

        try:
            finished, current = await self._disk.thread.call(finish)
        except OSError as error:
            _log.error("old keys cannot be forgotten yet", reason=str(error))
            finished, current = False, True
        if finished:
            self._resealing = None
        elif current:
            # Not at once in a loop, but with the next entry.
            self._resealing = max(index + 1, self._resealing or 0)
