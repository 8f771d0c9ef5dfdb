"""A model to query, and an upstream server."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

from dnslib import RCODE, RR, A, DNSRecord

from flota.overlay.desired.assignments import Model
from flota.overlay.dns.resolver import Resolver
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer
from flota.v1.objects_pb2 import Network
from flota.v1.types_pb2 import Annotations, IpamConfig
from tests.unit.overlay.questions import question

LIMITLESS = None


def a_model(*peers: tuple[str, str, str]) -> Model:
    """Return a model with networks n1 (app) and n2 (other), and peers given as (network, service, address)."""
    model = Model()
    changes = [AssignmentChange() for _ in range(2 + len(peers))]
    for change, (number, name) in zip(changes, ((1, "app"), (2, "other")), strict=False):
        subnet = IpamConfig(subnet=f"10.0.{number}.0/24")
        change.network.CopyFrom(Network(id=f"n{number}", ipam=[subnet]))
        change.network.spec.annotations.CopyFrom(Annotations(name=name))
    for number, (network_id, service, address) in enumerate(peers):
        changes[2 + number].peer.CopyFrom(
            NetworkPeer(
                network_id=network_id,
                task_id=f"t{number}",
                task_name=f"{service}.{number}.t{number}",
                service_name=service,
                addresses=[address],
                ready=True,
            )
        )
    model.apply(changes, complete=True)
    return model


def ask(model: Model, name: str, kind: str = "A", *, networks: list[str], limit: int | None = LIMITLESS) -> Any:
    """Return the response code and the record data, or None if the query must be forwarded upstream."""
    answer = Resolver(model, Random(1)).answer(question(name, kind), networks, limit)
    if answer is None:
        return None
    record = DNSRecord.parse(answer)
    return RCODE[record.header.rcode], sorted(str(one.rdata) for one in record.rr)


class Answering(asyncio.DatagramProtocol):
    """A DNS server that counts queries and answers each with one address. It drops the first `missed` queries."""

    def __init__(self, unreachable: bool, tamper: Callable[[bytes], bytes], missed: int) -> None:
        self.asked = 0
        self.silent = unreachable
        self.tamper = tamper
        self.missed = missed

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.asked += 1
        if self.silent or self.asked <= self.missed:
            return
        reply = DNSRecord.parse(data).reply()
        reply.add_answer(RR(str(reply.q.qname), ttl=30, rdata=A("203.0.113.7")))
        self.transport.sendto(self.tamper(bytes(reply.pack())), addr)


@asynccontextmanager
async def serving(
    address: str, port: int = 0, *, unreachable: bool = False, tamper: Callable[[bytes], bytes] = bytes, missed: int = 0
) -> AsyncIterator[tuple[Answering, int]]:
    loop = asyncio.get_running_loop()
    transport, server = await loop.create_datagram_endpoint(
        lambda: Answering(unreachable, tamper, missed), local_addr=(address, port)
    )
    try:
        yield server, transport.get_extra_info("sockname")[1]
    finally:
        transport.close()
