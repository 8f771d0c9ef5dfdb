"""Fakes the transfer helper processes and their sockets. The real engine runs its passes on the virtual loop.

A pass takes time, and aborts midway when either machine is gone or the link between them is cut.
"""

import asyncio
from contextlib import asynccontextmanager, closing, contextmanager

from flota.rpc.errors import Unavailable
from flota.specs.messages.error_reasons import Reason
from flota.v1.volume_transfers_pb2 import PassProgress, ReceiveVolumeMessage, TransferPeer
from flota.worker.volumes.copies.snapshots import NoState
from flota.worker.volumes.transfer import frames, helper, incoming, journal, references, sessions
from flota.worker.volumes.transfer.differ import Differ, scan
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.mirror import Mirror
from flota.worker.volumes.transfer.receiver import Passes


@contextmanager
def _as_in_a_helper():
    try:
        yield
    except helper.FAILURES as error:
        raise sessions.failure(helper.report(error)) from None


class Receiver:
    def __init__(self, machine, directory, request):
        self.machine, self.helper = machine, self
        self.passes = Passes(directory, request.epoch, request.whole, request.held, bool(request.recorded_serial))
        self.peer = TransferPeer(node_id=machine.id, token=str(machine.world.rng.getrandbits(60)))
        self.ended = asyncio.Event()

    def kill(self):
        self.ended.set()

    async def messages(self):
        yield ReceiveVolumeMessage(peer=self.peer)
        await self.ended.wait()
        raise Unavailable("the transfer has ended")


class Sender:
    def __init__(self, machine, source, receiver):
        self._machine, self._source, self._receiver = machine, source, receiver
        self._differ = None
        offer = receiver.passes.received.offer() if receiver else ()
        self._received = {block for frame in offer for block in references.hashes_in(frame)}

    def _is_connected(self):
        ends = (self._machine, self._receiver.machine)
        return not self._receiver.ended.is_set() and all(one.sends and one.receives for one in ends)

    async def send_pass(self, epoch, serial, *, settle):
        receiver, rng = self._receiver, self._machine.world.rng
        if receiver is None or not self._is_connected():
            raise Unavailable("no connection")
        with _as_in_a_helper():
            self._differ = self._differ or Differ(
                self._source, scan(receiver.passes.directory / "_data", receiver.passes.applier.index.seed)
            )
            changes = list(
                references.with_references(self._differ.changes(False), self._received, self._differ.index.seed)
            )
        self._received = set()
        changes.append(Change(frames.END, "", serial, self._differ.index.digest.to_bytes(16)))
        await asyncio.sleep(rng.choice([0.05, 0.2, 1.0, 2.5]))
        if receiver.ended.is_set() or receiver.machine.is_read_only:
            raise Unavailable("the other node closed the connection", reason=Reason.PEER_CLOSED)
        arrived = changes if self._is_connected() else changes[: rng.randrange(len(changes) + 1)]
        try:
            with _as_in_a_helper():
                receiver.passes.store(
                    Change(frames.BEGIN, "", epoch), receiver.passes.received.restore(_until_the_end(arrived))
                )
            if not self._is_connected():
                raise Unavailable("no confirmation")
        except Unavailable:
            receiver.kill()
            raise
        yield PassProgress(done=True)


def _until_the_end(changes):
    yield from changes
    if not changes or changes[-1].kind != frames.END:
        raise EOFError


class Sessions:
    """A fake of worker/volumes/transfer/sessions.py. Its methods take a simulated machine as the node identity."""

    def __init__(self):
        self._receivers = {}

    @asynccontextmanager
    async def receiving(self, machine, host, directory, request):
        receiver = Receiver(machine, directory, request)
        self._receivers[receiver.peer.token] = receiver
        try:
            with closing(receiver.passes.applier):
                yield receiver
        finally:
            receiver.kill()
            del self._receivers[receiver.peer.token]

    @asynccontextmanager
    async def sending(self, machine, source, peer, bytes_per_second=0):
        machine.world.rates.add(bytes_per_second)
        yield Sender(machine, source, self._receivers.get(peer.token))

    async def replay(self, directory):
        journal.replay(directory)

    async def duplicate(self, directory):
        with _as_in_a_helper():
            incoming.prepare(directory)


class Snapshot:
    def __init__(self, volumes, names, place):
        self.paths = [place / name for name in names]
        self.mirrors = [Mirror(volumes.mountpoint(name), place / name) for name in names]


class Snapshots:
    """A fake of worker/volumes/copies/snapshots.py. It needs no freeze, because nothing else runs during a pass."""

    failure_rate = 0.05

    def __init__(self, machine):
        self._machine = machine

    @asynccontextmanager
    async def kept(self, names):
        machine = self._machine
        snapshot = Snapshot(machine.volumes, names, machine.disk / f"shadow-{machine.world.rng.getrandbits(60)}")
        try:
            yield snapshot
        finally:
            for mirror in snapshot.mirrors:
                mirror.close()

    async def renew(self, snapshot, budget):
        rng = self._machine.world.rng
        await asyncio.sleep(rng.uniform(0.05, 1.0))
        if rng.random() < self.failure_rate:
            raise NoState("the pause was too short")
        with _as_in_a_helper():
            for mirror in snapshot.mirrors:
                mirror.run(settle=False)
                mirror.finish()
