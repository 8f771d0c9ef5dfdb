"""The timing of the leader's outgoing messages. On virtual time."""

import asyncio

from flota.manager.raft.sender import Sender
from flota.v1.raft_pb2 import Entry, RaftMessage
from tests.simulation.virtual_time import run

APPEND, HEARTBEAT = RaftMessage.TYPE_APPEND, RaftMessage.TYPE_HEARTBEAT
PROBED = 7


class Wire:
    """A transport that records (seconds, receiver, commit index)."""

    def __init__(self) -> None:
        self.sent: list[tuple[float, int, int]] = []

    def send(self, message: RaftMessage) -> None:
        self.sent.append((round(asyncio.get_running_loop().time(), 3), message.to, message.commit))


def append(to: int, commit: int, entries: int = 0) -> RaftMessage:
    return RaftMessage(type=APPEND, to=to, commit=commit, entries=[Entry()] * entries)


def test_a_commit_only_append_waits_for_entries_but_a_probe_does_not() -> None:
    async def story() -> list[tuple[float, int, int]]:
        wire = Wire()
        sender = Sender(wire, lambda message: None, lambda id: id == PROBED)  # type: ignore[arg-type]
        sender.send([append(2, 10), append(3, 10), append(PROBED, 10)])
        await asyncio.sleep(0.02)
        sender.send([append(2, 11, entries=1)])
        # A delayed commit index is flushed before any later message to the same follower.
        await asyncio.sleep(0.01)
        sender.send([append(2, 12), RaftMessage(type=HEARTBEAT, to=2, commit=12)])
        await asyncio.sleep(1)
        return wire.sent

    assert run(story()) == [(0.0, PROBED, 10), (0.02, 2, 11), (0.03, 2, 12), (0.03, 2, 12), (0.05, 3, 10)]


def test_a_commit_only_append_waits_its_own_pause_and_is_dropped_on_close() -> None:
    async def story() -> list[tuple[float, int, int]]:
        wire = Wire()
        sender = Sender(wire, lambda message: None, lambda id: False)  # type: ignore[arg-type]
        sender.send([append(2, 10), append(2, 11, entries=1)])
        await asyncio.sleep(0.03)
        sender.send([append(2, 12)])
        await asyncio.sleep(1)
        sender.send([append(2, 13)])
        sender.close()
        sender.send([append(2, 14)])
        await asyncio.sleep(1)
        return wire.sent

    assert run(story()) == [(0.0, 2, 11), (0.08, 2, 12)]


def test_a_commit_only_append_after_a_flush_is_still_sent() -> None:
    async def story() -> list[tuple[float, int, int]]:
        wire = Wire()
        sender = Sender(wire, lambda message: None, lambda id: False)  # type: ignore[arg-type]
        sender.send([append(2, 10)])
        sender.flush()
        sender.send([append(2, 11)])
        await asyncio.sleep(1)
        return wire.sent

    assert run(story()) == [(0.0, 2, 10), (0.05, 2, 11)]
