"""A node switches to a new key only after its peers have received it."""

import asyncio
import time
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest

from flota.base import conditions
from flota.overlay.desired.tunnel_keys import SESSION_LIFE, OwnKeys, is_known
from flota.overlay.errors import KernelRefused
from flota.overlay.wireguard import key_rotation
from flota.overlay.wireguard.key_rotation import Rotation
from flota.v1.types_pb2 import TunnelKey
from tests.unit.worker.node import virtual

NOW = 1_000_000.0


class Node:
    """A node whose key is due for rotation. `others_know` says whether its peers have the newest key."""

    def __init__(self) -> None:
        self.keys = OwnKeys.first(0)
        self.others_know = False
        self.asked = asyncio.Semaphore(0)
        self.changes: asyncio.Queue[tuple[int, int]] = asyncio.Queue()
        self.rotation = Rotation(lambda: self.keys, self._change, self._repair, self._known, life=3600, settle=0)

    async def _change(self, keys: OwnKeys) -> None:
        self.keys = keys
        self.changes.put_nowait((len(keys.keys), keys.sending))

    async def _repair(self) -> None:
        """Do nothing: these tests need no repair."""

    async def _known(self) -> bool:
        self.asked.release()
        return self.others_know


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(key_rotation, "_POLL_INTERVAL", 0.01)
    node = Node()
    task = asyncio.create_task(node.rotation.run())
    yield node
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_a_node_sends_with_the_old_key_until_its_peers_have_the_new_one(node: Node) -> None:
    assert await node.changes.get() == (2, 1)
    for _ in range(20):
        await node.asked.acquire()
        # However often the node polls, it keeps sending with the old key and accepts both.
        assert node.changes.empty()
    node.others_know = True
    assert [await node.changes.get() for _ in range(2)] == [(2, 2), (1, 2)]


async def test_keys_are_rotated_repeatedly(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.others_know = True
    assert [await node.changes.get() for _ in range(3)] == [(2, 1), (2, 2), (1, 2)]
    for generation in (3, 4):
        later = time.time() + 3601
        monkeypatch.setattr(time, "time", lambda later=later: later)
        steps = [await node.changes.get() for _ in range(3)]
        assert steps == [(2, generation - 1), (2, generation), (1, generation)]


def peers(**keys: str) -> dict[str, list[TunnelKey]]:
    return {vtep: [TunnelKey(public_key=one.encode()) for one in found] for vtep, found in keys.items()}


@pytest.mark.parametrize(
    ("old", "new", "known"),
    [
        ({}, {}, True),
        ({b"a": NOW, b"b": NOW}, {b"a": 0, b"b": NOW}, False),
        ({b"a": NOW, b"b": NOW}, {b"a": NOW, b"b": NOW}, True),
        # A peer whose session has expired is not waited for.
        ({b"a": NOW - SESSION_LIFE, b"b": NOW}, {b"a": 0, b"b": NOW}, True),
        # A peer that has two keys may answer with either.
        ({b"b": NOW}, {b"c": NOW}, True),
    ],
)
def test_a_new_key_is_known_once_all_live_peers_have_a_handshake_with_it(
    old: dict[bytes, float], new: dict[bytes, float], known: bool
) -> None:
    assert is_known(peers(x="a", y="bc"), old, new, NOW) is known


@pytest.mark.parametrize(("age", "attempts"), [(7200, [0, 5, 10]), (3598, [2, 7]), (0, []), (-5, []), (-6, [0])])
@virtual
async def test_a_key_that_is_old_or_from_the_future_is_replaced_and_a_refusal_is_retried(monkeypatch, age, attempts):
    now, keys, times = asyncio.get_running_loop().time, OwnKeys.first(NOW - age), []
    monkeypatch.setattr(key_rotation, "seconds_until", lambda moment: moment - NOW - now())

    async def refuse(keys):
        times.append(now())
        raise KernelRefused("wg", 0, "busy")

    running = asyncio.create_task(Rotation(lambda: keys, refuse, AsyncMock(), life=3600).run())
    await asyncio.sleep(11)
    assert (running.cancel(), times) == (True, attempts)


@pytest.mark.parametrize(("step", "generation"), [(-600, 2), (-3, 1), (0, 1), (600, 1)])
@virtual
async def test_a_key_is_replaced_once_after_the_clock_was_set_back(monkeypatch, step, generation):
    now, keys = asyncio.get_running_loop().time, [OwnKeys.first(NOW - 1000)]

    def wall_time():
        return NOW + now() + (step if now() > 20 else 0)

    async def change(new):
        keys.append(new)

    monkeypatch.setattr(key_rotation, "wall_time", wall_time)
    monkeypatch.setattr(key_rotation, "seconds_until", lambda moment: moment - wall_time())
    running = asyncio.create_task(Rotation(lambda: keys[-1], change, AsyncMock(), AsyncMock(), life=3600).run())
    await asyncio.sleep(900)
    assert (running.cancel(), [key.generation for key in keys[-1].keys]) == (True, [generation])


async def test_a_rotation_can_be_advanced_without_the_peers(node: Node) -> None:
    for step in ((2, 1), (2, 2), (1, 2)):
        assert await node.changes.get() == step
        node.rotation.advance()


@pytest.mark.parametrize("is_in_use", [True, False])
@virtual
async def test_the_key_stays_while_a_vpn_has_the_next_port_or_only_pauses(monkeypatch, is_in_use):
    now, keys, change = asyncio.get_running_loop().time, OwnKeys.first(NOW), AsyncMock(side_effect=OSError)
    monkeypatch.setattr(key_rotation, "seconds_until", lambda moment: moment - NOW - now())
    reports = Mock(Code=conditions.Code)
    monkeypatch.setattr(key_rotation, "conditions", reports)

    async def is_taken():
        # The VPN pauses just when the key is due, and ends later.
        return now() < 990 or 1100 < now() < 1200

    rotation = Rotation(lambda: keys, change, AsyncMock(), AsyncMock(), is_taken, lambda: is_in_use, life=1000)
    running = asyncio.create_task(rotation.run())
    await asyncio.sleep(2190)
    assert (change.called, reports.report.called, reports.clear.called) == (False, is_in_use, not is_in_use)
    assert all("UDP 51820" in call.args[2] for call in reports.report.call_args_list)
    await asyncio.sleep(20)
    assert (running.cancel(), change.called, reports.clear.called) == (True, True, True)
