"""What the cache of upstream answers keeps, and for how long."""

import asyncio

import pytest
from dnslib import EDNS0, RR, A, DNSRecord

from flota.overlay.dns import upstream, wire
from tests.unit.worker.node import virtual


class Counting(upstream.Upstream):
    """Its server answers with `records` addresses of this TTL."""

    def __init__(self, ttl=30, records=1):
        super().__init__(clock=asyncio.get_running_loop().time)
        self._records, self._was_asked = [RR("a.test", ttl=ttl, rdata=A("203.0.113.7"))] * records, False

    async def _over_udp(self, query, server):
        self._was_asked, reply = True, DNSRecord.parse(query).reply()
        reply.add_answer(*self._records)
        return bytes(reply.pack())

    _over_tcp = _over_udp

    async def is_cached(self, name="a.test", *, stream=False, additional=(), **flags):
        self._was_asked, query = False, DNSRecord.question(name)
        query.add_ar(*additional)
        for flag, value in flags.items():
            setattr(query.header, flag, value)
        data = bytes(query.pack())
        await self.ask(data, wire.parse(data), ["server"], stream)
        return not self._was_asked


@pytest.mark.parametrize(
    ("answer", "age", "query", "is_cached"),
    [
        ({}, 29, {"ad": 1}, True),
        ({}, 30, {}, False),
        ({"ttl": 999}, 299, {}, True),
        ({"ttl": 999}, 300, {}, False),
        ({}, 0, {"cd": 1}, False),
        ({}, 0, {"additional": [EDNS0(flags="do")]}, False),
        ({"records": 31}, 0, {}, False),
        ({"records": 31}, 0, {"stream": True}, True),
        ({"records": 255}, 0, {"stream": True}, False),
    ],
)
@virtual
async def test_a_cached_answer_must_be_fresh_fit_and_match_the_dnssec_flags(answer, age, query, is_cached):
    cache = Counting(**answer)
    await asyncio.sleep(1000)
    assert not await cache.is_cached(stream=True)
    await asyncio.sleep(age)
    assert await cache.is_cached(**query) == is_cached


@virtual
async def test_the_least_recently_used_answer_is_evicted(monkeypatch):
    monkeypatch.setattr(upstream, "_CACHED", 2)
    cache = Counting()
    assert [await cache.is_cached(name) for name in "abacab"] == [False, False, True, False, True, False]
