"""The real driver (raft/node.py and its parts) under faults, on virtual time. Only network and clock are simulated.

world.py imitates the driver, whereas here the real driver runs with all asyncio interleavings: messages that arrive
during a disk write, cancelled calls and interrupted tasks. A call into a thread takes some virtual time and then
executes at once. Power may fail in the middle of it (power.py). The group starts with three or five members, and
members join, leave and are replaced. The invariants (invariants.py) are checked after each step, the client history
must be linearizable, and all members must agree in the end. A seed determines the whole run.
"""

import asyncio
import sys
import tempfile
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from flota.manager.raft.core import Config
from flota.manager.raft.interface import RaftConfig
from flota.manager.raft.metrics import RaftMetrics
from flota.manager.raft.transport_service import Receiver
from flota.rpc.errors import FlotaError, Unavailable
from flota.v1.raft_pb2 import RaftMessage
from tests.simulation.raft.clients import Clients
from tests.simulation.raft.history import check
from tests.simulation.raft.invariants import Invariants
from tests.simulation.raft.members import PIECE, State, Watched, Wire
from tests.simulation.raft.mistakes import MISTAKES
from tests.simulation.raft.power import Disks
from tests.simulation.raft.storm import Storm
from tests.simulation.raft.threads import InlineExecutor, Loop, Thread

STORM, CALM = 10.0, 12.0
CLIENTS = 4
CONFIG = RaftConfig(snapshot_entries=25, keep_entries=5)
LEASING = RaftConfig(snapshot_entries=25, keep_entries=5, lease=0.4)
_METRICS = RaftMetrics(CollectorRegistry())


class DrivenWorld:
    """A simulated Raft group of real drivers, with its network, disks and clients."""

    has_restores = False

    def __init__(self, seed: int, directory: Path) -> None:
        self.random = Random(seed)
        self.directory = directory
        self._config = LEASING if seed % 3 == 2 else CONFIG
        self.disks = Disks(self.random)
        # The invariant violations found so far.
        self.broken: list[BaseException] = []
        self.nodes: dict[str, Watched] = {}
        # All members by Raft id, including those that are down.
        self._members: dict[int, Watched] = {}
        self.invariants = Invariants(self._members, self._on_election)
        self.states: dict[str, State] = {}
        self.wires: dict[str, Wire] = {}
        self.cut: set[tuple[str, str]] = set()
        # The (sender, receiver) pairs that have exchanged a message since both started.
        self.streams: set[tuple[Receiver, Receiver]] = set()
        # The names of the members whose servers respond.
        self._up: set[str] = set()
        self.loss, self.delay = 0.0, (0.001, 0.005)
        # Members that begin to install a snapshot.
        self.installing: asyncio.Queue[Watched] = asyncio.Queue()
        self.clients = Clients(self)
        self.log: list[str] = []
        self.names = [f"m{number}" for number in range(1, (5 if seed % 2 else 3) + 1)]
        # A machine that has lost its disk and has not rejoined yet. Only one at a time, so that the others keep a
        # quorum.
        self.lost = ""

    def trace(self, line: str) -> None:
        self.log.append(f"{asyncio.get_running_loop().time():8.3f}  {line}")

    # Network.

    def connected(self, one: str, other: str) -> bool:
        return {one, other} <= self._up and not {(one, other), (other, one)} & self.cut

    def pulse(self, wire: Wire, name: str) -> None:
        target = self.wires.get(name)
        if target is not None and wire.receiver is not None and (wire.name, name) not in self.cut and name in self._up:
            if target.accepts(wire.receiver.raft.id, wire.receiver.history.report):
                target.heard[wire.receiver.raft.id] = asyncio.get_running_loop().time()
            target.timings[wire.receiver.raft.id] = wire.receiver.timings.report

    def carry(self, wire: Wire, sender: Receiver, name: str, data: bytes) -> None:
        message, report = RaftMessage.FromString(data), sender.history.report
        lost = self.random.random() < self.loss

        def arrive() -> None:
            target = self.wires.get(name)
            receiver = target.receiver if target is not None else None
            gone = lost or receiver is None or (wire.name, name) in self.cut or receiver.raft.id != message.to
            alive = wire.receiver is sender
            if gone:
                if alive and message.type == RaftMessage.TYPE_APPEND:
                    sender.raft.report_unreachable(message.to)
                return
            assert receiver is not None
            if sender.raft.id in receiver.raft.conf.removed:
                if alive:
                    sender.mark_removed("removed")
                return
            assert target is not None
            if target.accepts(sender.raft.id, report):
                target.heard[sender.raft.id] = asyncio.get_running_loop().time()
            target.timings[sender.raft.id] = sender.timings.report
            # Register the sender once for each stream, not for each message: a leader probes a newly connected member.
            if (sender, receiver) not in self.streams:
                self.streams.add((sender, receiver))
                receiver.add_sender(sender.member)
            receiver.receive([message])

        asyncio.get_running_loop().call_later(self.random.uniform(*self.delay), arrive)

    async def on_the_way(self, wire: Wire, sender: Receiver, name: str, receiver: Receiver | None) -> None:
        """Delay a snapshot chunk in transit. Raises Unavailable if the chunk is lost."""
        lost = self.random.random() < self.loss / 4
        await asyncio.sleep(self.random.uniform(*self.delay) / 4)
        target = self.wires[name]
        if lost or receiver is None or target.receiver is not receiver or wire.receiver is not sender:
            raise Unavailable("the call was broken")
        if (wire.name, name) in self.cut or sender.raft.id in receiver.raft.conf.removed:
            raise Unavailable("no way there")
        target.heard[sender.raft.id] = asyncio.get_running_loop().time()

    # Lifecycle.

    def born(self, node: Watched) -> int:
        """Check that a starting member has kept its durable state, and return its number of starts."""
        before = self._members.get(node.id)
        self._members[node.id] = node
        if before is None:
            return 1
        assert node.raft.term >= before.durable_term, f"{node.member.node_id} forgot a term that was on its disk"
        recovered_index = node.raft.log.last_index
        assert recovered_index >= before.durable_index, (
            f"{node.member.node_id} forgot entries {recovered_index + 1} to {before.durable_index}"
        )
        return before.life + 1

    def _on_election(self, node: Watched) -> None:
        self.trace(f"{node.member.node_id} leads in term {node.raft.term}")

    def new_wire(self, name: str) -> Wire:
        return Wire(self, name)

    async def start(self, name: str, join: str | None = None, **options: Any) -> None:
        wire, state = self.new_wire(name), State()
        self.wires[name] = wire
        self._up.add(name)
        try:
            node = await Watched.open(
                self.directory / name, node_id=name, address=name, state_machine=state, transport=wire,  # type: ignore[arg-type]
                join=join, config=self._config, random=Random(self.random.getrandbits(32)),
                metrics=_METRICS, **options,
            )  # fmt: skip
        except FlotaError:
            self._up.discard(name)
            raise
        assert isinstance(node, Watched)
        self.nodes[name], self.states[name] = node, state
        self.trace(f"{name} starts in term {node.raft.term}")

    async def crash(self, name: str) -> None:
        """Simulate a power loss. A write in progress may be complete, partial or absent."""
        self.trace(f"{name} crashes")
        self._up.discard(name)
        node, loop = self.nodes.pop(name), asyncio.get_running_loop()
        assert isinstance(loop, Loop)
        for executor in node.threads:
            call = loop.interrupt(executor)
            if call is not None and self.random.random() < 0.7:
                self.disks.run_into(call)
        await node.crash()
        self.disks.tear(self.directory / name)

    async def stop(self, name: str) -> None:
        """Stop a member gracefully, whatever it is doing."""
        self.trace(f"{name} stops")
        node = self.nodes.pop(name)
        await node.stop()
        self._up.discard(name)

    def leader(self) -> Watched | None:
        """Return the leader with the highest term, if any."""
        leading = [node for node in self.nodes.values() if node.is_leader]
        return max(leading, key=lambda node: node.raft.term, default=None)

    async def found(self) -> None:
        """Start the initial group, and wait until all members are voters."""
        first, *others = self.names
        await self.start(first)
        await self.nodes[first].wait_for_leader()
        for name in others:
            await self.start(name, join=first)
            await self.nodes[name].wait_until_voter()
        self.trace(f"{len(self.names)} voters")

    async def run(self) -> None:
        """Run the simulation. Raises AssertionError on a violation."""
        await self.found()
        began = asyncio.get_running_loop().time()
        async with asyncio.TaskGroup() as group:
            clients = [group.create_task(self.clients.run()) for _ in range(CLIENTS)]
            await Storm(self).rage(began + STORM)
            for client in clients:
                client.cancel()
        await self._settle()
        check(self.clients.history)

    async def _settle(self) -> None:
        self.trace("the storm is over")
        self.cut.clear()
        self.loss, self.delay = 0.0, (0.001, 0.005)
        for name in self.down():
            await self.start(name)
        async with asyncio.timeout(CALM):
            while not await self.clients.write("x"):  # noqa: ASYNC110 - it tries again
                await asyncio.sleep(0.1)
            while not self._agree():  # noqa: ASYNC110 - several states
                await asyncio.sleep(0.05)
        for node in self.nodes.values():
            await node.crash()

    def _agree(self) -> bool:
        leader = self.leader()
        if leader is None:
            return False
        # Ignore members whose join was never confirmed, and the member that has lost its disk.
        members = {member.node_id for member in leader.members} & set(self.names) - {self.lost}
        return members <= set(self.nodes) and len({self.states[name].dump() for name in members}) == 1

    def down(self) -> list[str]:
        return [name for name in self.names if name not in self.nodes and name != self.lost]

    def asked(self) -> list[Watched]:
        """Return the members that clients may call. A removed member has stopped."""
        return [node for node in self.nodes.values() if not node.removed.is_set()]

    def cut_everybody_off(self) -> None:
        """Partition every member from all others."""
        self.cut = {(one, other) for one in self.names for other in self.names if one != other}


_MODULES_WITH_CLOCK = (
    *("driver", "leadership_transfers", "log_writer", "member_state", "node"),
    *("proposals", "quorum_watch", "snapshotter", "ticker", "timings"),
)


def live(world: DrivenWorld, story: Callable[[], Coroutine[Any, Any, None]], patch: pytest.MonkeyPatch) -> None:
    """Run a scenario on virtual time, with the world's disks and random generator."""
    with asyncio.Runner(loop_factory=Loop) as runner:
        loop = runner.get_loop()
        clock = SimpleNamespace(monotonic=loop.time, clock_gettime=lambda _: loop.time(), CLOCK_BOOTTIME=0)
        patch.setattr("flota.manager.raft.snapshots.CHUNK", PIECE)
        # Apply one entry at a time, so that anything can happen between commit and apply.
        patch.setattr("flota.manager.raft.node.Config", partial(Config, max_apply_bytes=1))
        for module in _MODULES_WITH_CLOCK:
            patch.setattr(f"flota.manager.raft.{module}.time", clock)
        for module in ("driver", "membership_service", "node"):
            patch.setattr(f"flota.manager.raft.{module}.SystemRandom", lambda: world.random)
        patch.setattr("flota.manager.raft.log_writer.BlockingThread", Thread)
        patch.setattr("flota.manager.raft.snapshotter.ThreadPoolExecutor", Thread)
        patch.setattr("flota.manager.raft.storage.ThreadPoolExecutor", lambda _: InlineExecutor())
        world.disks.take_over(patch)
        runner.run(story())


def run_driven(seed: int, directory: Path, patch: pytest.MonkeyPatch, mistake: str = "") -> DrivenWorld:
    """Run one seed, with a seeded bug if one is named. Raises AssertionError with the trace."""
    world = DrivenWorld(seed, directory)
    if mistake:
        MISTAKES[mistake](patch)
    try:
        try:
            live(world, world.run, patch)
        finally:
            if world.broken:
                raise world.broken[0]
    except BaseException as error:
        story = "\n".join(world.log[-30:])
        replay = f"python -m tests.simulation.raft.driven {seed} {mistake}".strip()
        raise AssertionError(f"seed {seed}: {_words(error)}\n{story}\nreplay: {replay}") from error
    return world


def _words(error: BaseException) -> str:
    """Describe the first exception inside nested exception groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__} {error}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as where, pytest.MonkeyPatch.context() as context:
        print("\n".join(run_driven(int(sys.argv[1]), Path(where) / "raft", context, *sys.argv[2:]).log))
