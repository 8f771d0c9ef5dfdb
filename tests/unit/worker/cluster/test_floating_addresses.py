"""A node holds a floating address only while the managers grant it, and reports when it has released one."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

import grpc.aio
import pytest

from flota.specs.networks.floating_addresses import PERIOD
from flota.v1.dispatcher_pb2 import RenewAddressesRequest, RenewAddressesResponse, SessionMessage
from flota.v1.dispatcher_pb2_grpc import FloatingAddressesServicer, add_FloatingAddressesServicer_to_server
from flota.v1.objects_pb2 import FloatingAddress
from flota.v1.types_pb2 import Peer
from flota.worker.cluster import floating_addresses
from flota.worker.cluster.floating_addresses import AddressHolder

A = FloatingAddress(address="10.0.0.9/24", node_id="n1", grant=1)


class News:
    """Wakes up a waiting test. `tell` may be called from any thread."""

    def __init__(self) -> None:
        self._loop, self._event = asyncio.get_running_loop(), asyncio.Event()

    def tell(self) -> None:
        self._loop.call_soon_threadsafe(self._event.set)

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                await self._event.wait()
                self._event.clear()


class Manager(FloatingAddressesServicer):
    """A fake manager that grants the addresses in `held`."""

    def __init__(self, news: News) -> None:
        self.news = news
        self.held: list[FloatingAddress] = []
        self.released: list[FloatingAddress] = []
        self.requests = 0

    async def RenewAddresses(self, request: RenewAddressesRequest, context: Any) -> RenewAddressesResponse:
        self.released += request.released
        self.requests += 1
        self.news.tell()
        return RenewAddressesResponse(held=self.held)


class Kernel:
    """Fake network interfaces."""

    def __init__(self, news: News) -> None:
        self.news = news
        self.has: list[str] = []
        self.announced: list[str] = []

    def subnets(self) -> list[str]:
        return ["10.0.0.0/24"]

    def hold(self, held: Iterable[str]) -> dict[str, str]:
        self.has = list(held)
        self.news.tell()
        return dict.fromkeys(self.has, "eth0")

    def announce(self, address: str, interface: str) -> None:
        self.announced.append(address)
        self.news.tell()


@pytest.fixture
async def manager() -> AsyncIterator[tuple[Manager, str, grpc.aio.Server]]:
    one, server = Manager(News()), grpc.aio.server()
    add_FloatingAddressesServicer_to_server(one, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield one, f"127.0.0.1:{port}", server
    await server.stop(None)


@pytest.fixture
def kernel(manager: tuple[Manager, str, grpc.aio.Server], monkeypatch: pytest.MonkeyPatch) -> Kernel:
    """Replace every function that would touch this machine's interfaces."""
    fake = Kernel(manager[0].news)
    monkeypatch.setattr(floating_addresses, "kernel", fake)
    monkeypatch.setattr(floating_addresses, "announce", fake.announce)
    monkeypatch.setattr(floating_addresses, "lease_channel", lambda _, address, __: grpc.aio.insecure_channel(address))
    return fake


async def test_a_node_holds_an_address_only_while_it_is_granted(
    manager: tuple[Manager, str, grpc.aio.Server], kernel: Kernel
) -> None:
    leader, address, server = manager
    holder = AddressHolder(None, lambda: None)  # type: ignore[arg-type]
    running = asyncio.create_task(holder.run())
    leader.held = [A]
    holder.on_message(SessionMessage(floating_addresses=[A], managers=[Peer(address=address)]))
    await leader.news.until(lambda: kernel.has == [A.address])
    await leader.news.until(lambda: kernel.announced)

    leader.held = []
    await leader.news.until(lambda: leader.released == [A])
    assert kernel.has == []

    leader.held = [A]
    await leader.news.until(lambda: kernel.has == [A.address])
    leader.released.clear()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert (kernel.has, leader.released) == ([], [A])

    running = asyncio.create_task(holder.run())
    await leader.news.until(lambda: kernel.has == [A.address])
    await server.stop(None)
    await leader.news.until(lambda: kernel.has == [])
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_a_standby_node_polls_for_addresses_although_it_holds_none(
    manager: tuple[Manager, str, grpc.aio.Server], kernel: Kernel
) -> None:
    leader, address, _ = manager
    # A round trip that the session measured at a busy moment does not shorten the period.
    holder = AddressHolder(None, lambda: None, lambda: PERIOD)  # type: ignore[arg-type]
    began = asyncio.get_running_loop().time()
    running = asyncio.create_task(holder.run())
    holder.on_message(SessionMessage(succeeds_to_floating_addresses=True, managers=[Peer(address=address)]))
    # The session sends no further message, as after the loss of the leader.
    leader.held = [A]
    await leader.news.until(lambda: kernel.has == [A.address] and leader.requests >= 3)
    assert asyncio.get_running_loop().time() - began >= PERIOD
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
