"""Images arrive on a thin line, at no cost for a fast one."""

import asyncio
import math
import os
import socket
from collections.abc import Iterator
from contextlib import aclosing, suppress
from types import SimpleNamespace

import pytest

from flota.base.background import cancel
from flota.base.traffic.line_sharing import WindowRule
from flota.base.traffic.tcp_connections import Measurements, connections_to, measure
from flota.rpc import connecting
from flota.rpc.errors import Unavailable
from flota.v1.images_pb2 import GetImageHoldersResponse, LayerPart
from flota.v1.local_pb2 import PrefetchImagesRequest
from flota.worker.images import progress as progress_module
from flota.worker.images.calls import ImageCalls
from flota.worker.images.distribution import transfer
from flota.worker.images.peer_transfer import fetching, receiving, sending, wire
from flota.worker.images.peer_transfer.fetching import Holder, NodesUnavailable, Source, _Attempts
from flota.worker.images.progress import Progress, observer, observing
from tests.unit.worker.images.making import MadeImage, docker_save, parts, tar
from tests.unit.worker.images.nodes import ImageNodes, cluster
from tests.unit.worker.node import virtual

__all__ = ["cluster"]

TEXT = b"a line of text\n" * 20_000
type Connection = tuple[socket.socket, socket.socket]


@pytest.fixture
def connection() -> Iterator[Connection]:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as accepted,
    ):
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield client, accepted


def test_a_connection_is_found_by_its_peer_and_measured(connection: Connection) -> None:
    client, server = connection
    server.sendall(b"12345")
    client.recv(5, socket.MSG_WAITALL)
    host, port = client.getpeername()
    (found,) = connections_to(f"::ffff:{host}", port)
    with found:
        assert (found.getsockname(), measure(found).received_bytes) == (client.getsockname(), 5)
    assert connections_to("127.0.0.2", port) == connections_to("a-name", port) == []


@pytest.mark.parametrize("is_socket", [True, False])
def test_a_descriptor_that_is_reused_during_the_search_is_left_alone(connection: Connection, monkeypatch, is_socket):
    client, server = connection
    duplicate, made = os.dup, []

    def duplicate_another(descriptor: int) -> int:
        made.append(duplicate(server.fileno()) if is_socket else os.open(os.devnull, os.O_RDONLY))
        return made[-1]

    with monkeypatch.context() as patch:
        patch.setattr(os, "dup", duplicate_another)
        assert connections_to(*client.getpeername()) == []
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(made[0])


@pytest.mark.parametrize(
    ("is_thin", "part", "count", "is_compressed"),
    [(True, TEXT, 5, True), (True, os.urandom(300_000), 5, False), (False, TEXT, 1, False)],
    ids=["thin", "incompressible", "fast"],
)
async def test_only_a_thin_line_gets_small_and_compressed_parts(
    connection: Connection, monkeypatch, is_thin: bool, part: bytes, count: int, is_compressed: bool
) -> None:
    monkeypatch.setattr(sending, "_THIN_LINE", math.inf if is_thin else 0)
    context = SimpleNamespace(peer=lambda: "ipv4:{}:{}".format(*connection[0].getsockname()))

    async def layer():
        yield part

    async with aclosing(sending.Lines().pieces(layer(), context)) as sent:
        pieces = [piece async for piece in sent]
    assert [piece.is_compressed for piece in pieces] == [is_compressed] * count
    assert b"".join(wire.decompressed(piece.data) if is_compressed else piece.data for piece in pieces) == part


@pytest.mark.parametrize(
    "frame",
    [b"no frame", wire.compressed(bytes(wire.SMALL_PART + 1)), wire.compressed(bytes(999))[:-1]],
    ids=["junk", "too large", "truncated"],
)
def test_a_bad_compressed_part_is_refused(frame: bytes) -> None:
    with pytest.raises(Unavailable, match="damaged"):
        wire.decompressed(frame)


@pytest.mark.parametrize(("round_trip", "milliseconds"), [(0.001, 3500), (2.0, 15_500), (100.0, 33_500)])
def test_only_a_far_peer_gets_longer_to_acknowledge(connection: Connection, round_trip, milliseconds) -> None:
    wire.allow_for_distance(connection[0], round_trip)
    assert connection[0].getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == milliseconds


@pytest.mark.needs("root")
async def test_an_image_arrives_in_compressed_parts(cluster: ImageNodes, monkeypatch) -> None:
    monkeypatch.setattr(sending, "_THIN_LINE", math.inf)
    image = MadeImage([tar([("text", TEXT)])])
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    await one.load(parts(docker_save([(image, ["app:latest"])])))
    seen = []
    with observing(seen.append):
        stored = await two.provide(f"app:latest@{image.id}")
    assert (two.layers_directory / stored.layers[0] / "text").read_bytes() == TEXT
    assert next(progress.current for progress in seen if progress.total) == wire.SMALL_PART


@pytest.mark.needs("root")
async def test_a_near_node_that_hangs_is_awaited_once_for_an_image_and_once_for_its_relayed_layers(
    cluster: ImageNodes, monkeypatch
) -> None:
    image = MadeImage([tar([(name, b"1")]) for name in "ab"])
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    await one.load(parts(docker_save([(image, ["app:latest"])])))
    find, awaited = cluster.leader.find, []

    async def hangs(channel, address: str) -> bool:
        awaited.append(address)
        return await connecting.hangs(channel, address)

    with socket.create_server(("127.0.0.1", 0)) as server:
        hung = Holder(node_id="hung", address="{}:{}".format(*server.getsockname()))

        def find_hung_first(*asked) -> GetImageHoldersResponse:
            found = find(*asked)
            found.holders.insert(0, hung)
            return found

        monkeypatch.setattr(cluster.leader, "find", find_hung_first)
        monkeypatch.setattr(cluster.leader, "claim", lambda *_: [hung])
        monkeypatch.setattr(fetching.random, "choice", lambda holders: holders[0])
        monkeypatch.setattr(fetching, "hangs", hangs)
        monkeypatch.setattr(transfer, "_AT_ONCE", 1)
        monkeypatch.setattr(connecting, "NEAR_CONNECT_TIMEOUT", 0.2)
        assert (await two.provide(f"app:latest@{image.id}")).id == image.id
    assert awaited.count(hung.address) == 2


@pytest.mark.needs("root")
async def test_a_pull_that_waits_for_another_ones_layer_advances_with_it(cluster: ImageNodes, monkeypatch) -> None:
    monkeypatch.setattr(sending, "_THIN_LINE", math.inf)
    monkeypatch.setattr(progress_module, "_PERIOD", 0)
    web, jobs = (MadeImage([tar([("text", TEXT)]), tar([(name, b"1")])]) for name in ("web", "jobs"))
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    await one.load(parts(docker_save([(web, ["web:1"]), (jobs, ["jobs:1"])])))
    counts: dict[str, list[int]] = {f"web:1@{web.id}": [], f"jobs:1@{jobs.id}": []}
    read, both_wait = Source.layer, asyncio.Event()

    async def read_when_both_wait(self, partial_blobs, digest, size, note) -> None:
        # Each pull first fetches its small layer, while one of them holds the common one.
        if size > len(TEXT):
            await both_wait.wait()
        await read(self, partial_blobs, digest, size, note)
        if all(counts.values()):
            both_wait.set()

    async def pull(name: str) -> None:
        with observing(lambda progress: progress.total and counts[name].append(progress.current)):
            await two.provide(name)

    monkeypatch.setattr(Source, "layer", read_when_both_wait)
    await asyncio.gather(*map(pull, counts))
    assert all(any(wire.SMALL_PART <= count < len(TEXT) for count in seen) for seen in counts.values())


@pytest.mark.parametrize(
    ("size", "image", "pause", "counted"),
    [(3, "app:1", 1, 5), (7, "app:1", 1, 7), (3, "app:2", 1, 3), (3, "app:1", 100, 3)],
    ids=["repeated bytes", "further bytes", "another image", "a later update"],
)
@virtual
async def test_a_prefetchs_progress_counts_across_its_attempts(size: int, image: str, pause: int, counted: int) -> None:
    sizes, answers, calls = [5, size], [], ImageCalls()

    async def break_off(reference: str, credentials: object) -> None:
        observer.get()(Progress("Downloading", sizes.pop(0), 10))
        for service_id in ("web", "other"):
            question = PrefetchImagesRequest(service_id=service_id, asks_for_progress=True)
            answers.append((await calls.PrefetchImages(question, None)).received_bytes)
        raise Unavailable("interrupted")

    calls.image_store = SimpleNamespace(prefetches=progress_module.Prefetches(), refresh=break_off)
    for reference in ("app:1", image):
        with pytest.raises(Unavailable):
            await calls.PrefetchImages(PrefetchImagesRequest(service_id="web", references=[reference]), None)
        await asyncio.sleep(pause)
    assert answers == [5, 0, counted, 0]


@pytest.mark.parametrize(("bytes_per_second", "outcome"), [(2000, (90, "arrived")), (100, (20, "given up"))])
@virtual
async def test_a_large_message_is_awaited_only_while_its_bytes_arrive(
    connection: Connection, monkeypatch, bytes_per_second: int, outcome: tuple[int, str]
) -> None:
    async def at_once(function):
        return function()

    monkeypatch.setattr(receiving, "in_thread", at_once)
    client, server = connection

    async def messages():
        for _ in range(90):
            server.sendall(bytes(bytes_per_second))
            client.recv(bytes_per_second, socket.MSG_WAITALL)
            await asyncio.sleep(1)
        yield LayerPart(data=b"whole")

    loop, inflow = asyncio.get_running_loop(), receiving.Inflow(*client.getpeername())
    began, result = loop.time(), "given up"
    with suppress(TimeoutError):
        await inflow.next(messages(), 20)
        result = "arrived"
    await cancel(inflow.watching)
    assert (round(loop.time() - began), result) == outcome


@pytest.mark.parametrize(
    ("answer", "round_trip", "seconds"),
    [(GetImageHoldersResponse(), 0, 15), (GetImageHoldersResponse(), 2, 39), (None, 0, 300)],
    ids=["the holder is gone", "a far holder is gone", "this node is cut off"],
)
@virtual
async def test_how_long_a_transfer_waits_for_a_holder(answer, round_trip: float, seconds: int) -> None:
    async def find(reference: str) -> GetImageHoldersResponse | None:
        return answer

    loop, peers = asyncio.get_running_loop(), SimpleNamespace(round_trip=round_trip)
    began = loop.time()
    with pytest.raises(NodesUnavailable):
        await Source("app", "sha256:1", peers, find, False).describe()
    assert seconds <= loop.time() - began <= seconds + 1


@virtual
async def test_a_holder_gets_its_whole_time_after_this_nodes_own_outage() -> None:
    attempts, holder = _Attempts("sha256:1", SimpleNamespace(round_trip=0)), Holder(node_id="n1")
    await asyncio.sleep(60)
    await attempts.cut_off()
    await attempts.failed(holder, Unavailable("not connected yet"))
    await asyncio.sleep(16)
    with pytest.raises(NodesUnavailable, match="node n1"):
        await attempts.failed(holder, Unavailable("not connected yet"))


def window_after(rates: list[float], round_trip: float) -> int:
    measured = Measurements(
        round_trip, round_trip, segment_size=1448, received_bytes=0, delivery_rate=0, since_last_sent=0
    )
    rule = WindowRule(measured, 0)
    for number, rate in enumerate(rates, start=1):
        measured = measured._replace(received_bytes=measured.received_bytes + round(rate * 4))
        window = rule.window(measured, number * 4)
    return window


@pytest.mark.parametrize(
    ("rates", "round_trip", "window"),
    [([125_000], 0.04, 67_500), ([125_000], 2, 375_000), ([125_000, 1000], 0.3, 25_000), ([0], 0.04, 6 * 1448)],
    ids=["half a second of queue", "half a long round trip", "a quarter of its best rate", "never closed"],
)
def test_the_receive_window_of_a_download_from_a_registry(rates: list[float], round_trip: float, window: int) -> None:
    assert window_after(rates, round_trip) == window
