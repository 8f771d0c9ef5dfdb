"""One real RaftNode with its files, on virtual time. The test plays the other members.

The first tick comes after 0.15 s, so whatever a test sees after a few calls of `settle` did not wait for a timer.
"""

import asyncio
import errno
import math
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import grpc.aio
import pytest
from prometheus_client import CollectorRegistry

from flota.base.conditions import Conditions
from flota.manager.raft.metrics import RaftMetrics
from flota.manager.raft.node import RaftNode
from flota.manager.raft.storage import Storage
from flota.manager.raft.transport import RaftTransport
from flota.rpc.errors import Unavailable
from flota.v1.raft_pb2 import Entry, RaftJoinResponse, RaftMessage, SnapshotMeta
from tests.simulation.raft.threads import InlineExecutor
from tests.simulation.scenes import in_scene
from tests.unit.manager.raft.cores import change, configuration
from tests.unit.manager.raft.machines import Register
from tests.unit.manager.raft.transcript import FixedTimeouts

NEW_ID = 77


def now():
    return asyncio.get_running_loop().time()


async def settle():
    await asyncio.sleep(0.005)


async def begin(work):
    """Run `work` until it has to wait, and return its task."""
    task = asyncio.ensure_future(work)
    await settle()
    return task


async def follow(changes):
    """Return a list that receives all values of an async iterator, and then None."""
    seen = []

    async def collect():
        async for value in changes:
            seen.append(value)
        seen.append(None)

    await begin(collect())
    return seen


@contextmanager
def failing(owner, name):
    """Make a function raise EIO. Yields the list of its calls."""
    calls = []

    def fail(*arguments):
        calls.append(arguments)
        raise OSError(errno.EIO, "Input/output error")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, fail)
        yield calls


async def stream_of(*items):
    for item in items:
        yield item


class Context:
    """The context of a call on the server."""

    async def abort(self, code, details):
        raise grpc.aio.AioRpcError(code, (), (), details)


def message(sender, kind, **fields):
    return RaftMessage(**{"type": f"TYPE_{kind}", "from": sender, "to": 1} | fields)


def kind_of(message):
    return RaftMessage.Type.Name(message.type).removeprefix("TYPE_")


def conf_entry(**steps):
    return Entry(type=Entry.TYPE_CONF_CHANGE, data=change(**steps).SerializeToString())


class Peers(RaftTransport):
    """Members that grant every vote and acknowledge every append and heartbeat."""

    def __init__(self):
        super().__init__("m1", channel_for=None)
        self.sent = []
        # The Raft ids of members that stay connected without answering, and kinds of messages that nobody answers.
        self.ignoring = set()
        self.down_since = {}
        # By address: the RaftCheckResponse or error of a check, and the error of a join.
        self.answers, self.refusals = {}, {}
        self.asked, self.joins, self.snapshots = [], [], []
        self.snapshot_time = 0

    async def run(self):
        pass

    def lose(self, *ids):
        self.down_since |= dict.fromkeys(ids, now())

    def is_too_old(self, node_id):
        return False

    def reachable(self, id):
        return id not in self.down_since

    def last_contact(self, id):
        return self.down_since.get(id, now()) if self.address_of(id) else -math.inf

    def addresses(self, connected=False):
        return super().addresses()

    def take(self, kind):
        """Return the messages of this kind since the last call."""
        sent, self.sent = self.sent, []
        return [message for message in sent if kind_of(message) == kind]

    def send(self, sent):
        if not self.address_of(sent.to):
            return
        self.sent.append(sent)
        kind, receiver = kind_of(sent), self.servicer.receiver
        is_answered = receiver and self.reachable(sent.to) and not self.ignoring & {kind, sent.to}
        if is_answered and kind in ("APPEND", "HEARTBEAT", "VOTE"):
            index = sent.index + len(sent.entries)
            answer = message(sent.to, f"{kind}_RESPONSE", term=sent.term, index=index, context=sent.context)
            asyncio.get_running_loop().call_later(0.0003, receiver.receive, [answer])

    async def deliver_snapshot(self, sent, pieces):
        self.snapshots.append((sent.snapshot.index, b"".join([piece async for piece in pieces])))
        await asyncio.sleep(self.snapshot_time)
        if "SNAPSHOT" in self.ignoring:
            raise Unavailable("no answer")

    async def check(self, address, connect_time=0):
        return address.partition(":")[0]

    async def ask(self, address):
        self.asked.append(address)
        answer = self.answers.get(address)
        return None if isinstance(answer, Exception) else answer

    async def identify(self, address):
        if isinstance(answer := self.answers.get(address, Unavailable("no answer")), Exception):
            raise answer
        return answer

    async def join(self, through, address, raft_id=0):
        self.joins.append((through, address, raft_id))
        if through in self.refusals:
            raise self.refusals[through]
        return RaftJoinResponse(raft_id=NEW_ID, members=configuration([2, 3]).members)


class Disk:
    """Replaces the thread that writes the log."""

    write_time = 0.0001
    is_shut_down = False

    def call(self, work):
        async def write(seconds):
            await asyncio.sleep(seconds)
            return work()

        return asyncio.create_task(write(self.write_time))

    def shutdown(self):
        self.is_shut_down = True


class Driver:
    def __init__(self, directory, patch):
        self.directory, self.patch = directory, patch
        self.node, self.disk, self.conditions = None, Disk(), Conditions(now)
        clock = SimpleNamespace(monotonic=now, clock_gettime=lambda _: now(), CLOCK_BOOTTIME=0)
        for modules, name, replacement in (
            ("driver leadership_transfers log_writer member_state node proposals quorum_watch", "time", clock),
            ("snapshotter ticker timings transport transport_service", "time", clock),
            ("rejoin snapshotter", "conditions", self.conditions),
            ("log_writer", "BlockingThread", lambda _: self.disk),
            ("storage", "ThreadPoolExecutor", lambda _: InlineExecutor()),
        ):
            for module in modules.split():
                patch.setattr(import_module(f"flota.manager.raft.{module}"), name, replacement)
        for name in ("fsync", "fdatasync", "posix_fadvise"):
            patch.setattr(f"os.{name}", lambda *_: None)

    async def open(self, address="m1:2377", transport=None, **options):
        """Start or restart the member, with the files that are there."""
        await self.crash()
        self.peers, self.state, registry = transport or Peers(), Register(), CollectorRegistry()
        self.metric = lambda name: registry.get_sample_value(f"flota_raft_{name}")
        options |= {"state_machine": self.state, "transport": self.peers, "metrics": RaftMetrics(registry)}
        self.node = await RaftNode.open(
            self.directory, node_id="m1", address=address, random=FixedTimeouts(1), **options
        )
        await settle()
        return self.node

    async def start(self, conf=None, **options):
        """Start member 1 without a leader, from a snapshot at index 1 of term 1."""
        with closing(Storage.open(self.directory)[0]) as storage:
            storage.save_member(configuration().members[0])
            storage.save_snapshot(SnapshotMeta(index=1, term=1, conf_state=conf or configuration()), [])
        return await self.open(**options)

    async def lead(self, conf=None, **options):
        """Start member 1 as the leader of term 2, whose log ends at index 2."""
        await self.start(conf, **options)
        await self.receive(2, "TIMEOUT_NOW")
        return self.node

    async def crash(self):
        node, self.node = self.node, None
        if node:
            await node.crash()

    def configure(self, **settings):
        self.node.config = replace(self.node.config, **settings)

    async def receive(self, sender, kind, **fields):
        self.node.receive([message(sender, kind, **fields)])
        await settle()

    async def append(self, *entries, commit=0, term=2):
        """Receive entries from the leader, member 2."""
        log = self.node.raft.log
        for index, entry in enumerate(entries, log.last_index + 1):
            entry.index, entry.term = index, term
        await self.receive(
            2, "APPEND", term=term, index=log.last_index, log_term=log.last_term, entries=entries, commit=commit
        )

    def files(self, pattern):
        return sorted(self.directory.glob(pattern))


@asynccontextmanager
async def _driver():
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        driver = Driver(Path(directory), patch)
        driver.errors = errors
        try:
            async with asyncio.timeout(40) as driver.deadline:
                yield (driver,)
        finally:
            await driver.crash()
    # A test may leave a request pending, but no callback and no task of the member may fail.
    assert not [error for error in errors if "exception" in error and "future" not in error]


driven = in_scene(_driver, provided=1)
