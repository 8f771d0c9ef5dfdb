"""Transfers between two workers' services: real helper processes, and TLS on loopback."""

import asyncio
import os
from contextlib import aclosing

import pytest

from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.types_pb2 import Driver, Mount
from flota.v1.volume_transfers_pb2 import (
    AdoptCopyRequest,
    MeasureVolumesRequest,
    ReceiveVolumeRequest,
    RetireVolumeRequest,
    SendVolumeRequest,
)
from flota.worker.runtime.container import BadContainer
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer import sessions
from flota.worker.volumes.transfer.calls import TransferCalls
from tests.unit.worker.images.nodes import ImageNodes
from tests.unit.worker.volumes.transfer.trees import account


class Node:
    def __init__(self, name, authority, directory):
        self.identity = authority.identity(name)
        self.volumes = Volumes(directory / f"{name}-volumes")
        self.calls = TransferCalls(Copies(self.volumes), None, lambda: (self.identity, "127.0.0.1"))

    async def fill(self, name, data):
        await self.volumes.create(name, Driver(), {"stack": "shop"})
        (self.volumes.mountpoint(name) / "file").write_bytes(data)

    def names(self):
        return [volume.name for volume in self.volumes.all()]

    def receive(self, sender, epoch=1, whole=False):
        request = ReceiveVolumeRequest(name="db", home_id="h", epoch=epoch, sender_node_id=sender, whole=whole)
        return aclosing(self.calls.ReceiveVolume(request, None))

    async def send(self, peer, epoch=1, rate=0):
        """Send a final pass and return the number of bytes sent."""

        async def requests():
            yield SendVolumeRequest(name="db", peer=peer, epoch=epoch, serial=7, bytes_per_second=rate)

        *_, last = [progress async for progress in self.calls.SendVolume(requests(), None)]
        assert last.done
        return last.sent_bytes


@pytest.fixture
def nodes(tmp_path):
    authority = ImageNodes(tmp_path, None)
    return [Node(name, authority, tmp_path) for name in ("n1", "n2", "n3")]


async def test_a_volume_moves_there_and_back_and_an_unrelated_volume_of_its_name_is_kept(nodes):
    one, two, _ = nodes
    await one.fill("db", os.urandom(300_000))
    await two.fill("db", b"another")
    wanted = account(one.volumes.mountpoint("db"))
    sent = []
    for epoch, (source, target) in enumerate([(one, two), (two, one)], 1):
        async with target.receive(source.identity.node_id, epoch) as messages:
            sent.append(await source.send((await anext(messages)).peer, epoch))
            with pytest.raises(FailedPrecondition, match="being received"):
                await target.volumes.remove("db.copy")
        for _ in range(2):
            await target.calls.AdoptCopy(AdoptCopyRequest(name="db", home_id="h", epoch=epoch, serial=7), None)
            await source.calls.RetireVolume(RetireVolumeRequest(name="db", home_id="h", epoch=epoch, serial=7), None)
        assert account(target.volumes.mountpoint("db")) == wanted
    assert sent[0] > 300_000 > 1000 > sent[1]
    assert (one.names(), two.names()) == (["db"], ["db.copy", "db.diverged-0"])
    assert (two.volumes.mountpoint("db.diverged-0") / "file").read_bytes() == b"another"
    with pytest.raises(BadContainer, match="is a copy"):
        await two.volumes.hold("container", Mount(source="db.copy"))
    # A delayed call from the first move must have no effect.
    await one.calls.RetireVolume(RetireVolumeRequest(name="db", home_id="h", epoch=1, serial=7), None)
    assert one.names() == ["db"]


async def test_only_the_named_node_may_send_and_only_to_the_named_node(nodes):
    one, two, three = nodes
    await one.fill("db", b"right")
    await three.fill("db", b"wrong")
    async with two.receive("n1") as messages:
        peer = (await anext(messages)).peer
        with pytest.raises(Unavailable):
            await three.send(peer)
        peer.node_id = "n3"
        with pytest.raises(Unavailable, match="the other side is n2, not node n3"):
            await one.send(peer)
        with pytest.raises(FailedPrecondition, match="no whole copy"):
            await three.calls.AdoptCopy(AdoptCopyRequest(name="db", home_id="h", epoch=1, serial=7), None)
        peer.node_id = "n2"
        await one.send(peer)
    assert (two.volumes.mountpoint("db.copy") / "file").read_bytes() == b"right"


async def test_an_interrupted_transfer_cannot_be_adopted_and_is_resumed(nodes):
    one, two, _ = nodes
    await one.fill("db", os.urandom(4 << 20))
    async with two.receive("n1") as messages:
        peer = (await anext(messages)).peer
        async with sessions.sending(one.identity, one.volumes.mountpoint("db"), peer, 2 << 20) as sender:
            async for progress in sender.send_pass(1, 7, settle=False):
                if progress.sent_bytes > 1 << 20:
                    break
        with pytest.raises(Unavailable):
            await anext(messages)
    with pytest.raises(FailedPrecondition, match="no whole copy"):
        await two.calls.AdoptCopy(AdoptCopyRequest(name="db", home_id="h", epoch=1, serial=7), None)
    there = (await two.calls.MeasureVolumes(MeasureVolumesRequest(names=["db"]), None)).copies["db"].bytes
    assert 1 << 20 <= there < 4 << 20
    async with two.receive("n1") as messages:
        assert await one.send((await anext(messages)).peer) < (4 << 20) - there + 20_000


async def test_a_complete_copy_accepts_only_later_states(nodes):
    one, two, _ = nodes
    await one.fill("db", b"")
    source = one.volumes.mountpoint("db")
    async with (
        two.receive("n1", whole=True) as messages,
        sessions.sending(one.identity, source, (await anext(messages)).peer) as sender,
    ):

        async def send(serial):
            await asyncio.to_thread((source / "file").write_text, str(serial))
            return [progress async for progress in sender.send_pass(1, serial, settle=False)]

        await send(4)
        await send(6)
        with pytest.raises(Unavailable, match=r"state 1\.5 was refused"):
            await send(5)
    assert (two.volumes.mountpoint("db.copy") / "file").read_text() == "6"
    assert two.volumes.get("db.copy").serial == 6


async def test_a_copy_reports_when_it_was_synced(nodes):
    one, two, _ = nodes
    await one.fill("db", b"rows")
    async with two.receive(one.identity.node_id) as messages:
        peer = (await anext(messages)).peer
        os.utime(two.volumes.directory / "db.copy/volume.json", (1, 1))
        await one.send(peer)
    found = await two.calls.MeasureVolumes(MeasureVolumesRequest(names=["db"]), None)
    assert found.copies["db"].synced_at.ToNanoseconds() >= (one.volumes.mountpoint("db") / "file").stat().st_mtime_ns
