"""The exact bytes and limits of DNS messages (RFC 1035, 2308 and 6891)."""

import struct

import pytest
from dnslib import RR, DNSRecord

from flota.overlay.dns import wire
from tests.unit.overlay.questions import question


def query(name=b"\3web\0", flags=0x0100, questions=1, additionals=0, rest=b"\0\1\0\1"):
    return struct.pack("!6H", 7, flags, questions, 0, 0, additionals) + name + rest


def labels(*lengths):
    return b"".join(bytes([length]) + b"a" * length for length in lengths) + b"\0"


@pytest.mark.parametrize(
    ("data", "flags"),
    [
        (query(flags=0x1110), 0x9104),
        (query(flags=0x1000), 0x9004),
        (query(questions=2, flags=0x0110), 0x8101),
        (query(b"", flags=0, rest=b""), 0x8001),
        (query(labels(64)), 0x8101),
        (query(labels(63, 63, 63, 62, 1)), 0x8101),
        (query(rest=b"\0"), 0x8101),
    ],
)
def test_an_invalid_query_gets_an_error_with_its_id_opcode_and_recursion_flag(data, flags):
    with pytest.raises(wire.Malformed) as raised:
        wire.parse(data)
    assert raised.value.reply == query(b"", flags, 0, rest=b"")


def test_the_longest_name_is_accepted():
    assert len(wire.parse(query(labels(63, 63, 63, 61))).name) == 253


@pytest.mark.parametrize(
    ("additionals", "record", "limit"),
    [
        (1, "00 0029 04d0", 1232),
        (1, "00 0029 0001", 512),
        (1, "00 0029 ffff 0000 8000 0000", 4096),
        (0, "00 0029 04d0", 0),
        (1, "01 0029 04d0", 0),
        (1, "00 00fa 04d0", 0),
        (1, "00 0029 04", 0),
    ],
)
def test_only_an_opt_record_raises_the_size_limit(additionals, record, limit):
    parsed = wire.parse(query(additionals=additionals) + bytes.fromhex(record))
    assert (parsed.edns, parsed.limit) == (bool(limit), limit or 512)


@pytest.mark.parametrize(("asked", "answered"), [(0x0110, 0x8583), (0, 0x8483)])
def test_a_reply_is_authoritative_and_repeats_only_the_recursion_flag(asked, answered):
    assert wire.reply(wire.parse(query(flags=asked)), wire.NXDOMAIN) == query(flags=answered)


@pytest.mark.parametrize(("limit", "records"), [(64, 2), (63, 1)])
def test_a_reply_fills_its_limit_to_the_byte(limit, records):
    reply = DNSRecord.parse(wire.reply(question("web", edns=512), 0, [wire.address_record("10.0.0.1", 2)] * 2, limit))
    assert (len(reply.rr), len(reply.ar), reply.header.tc) == (records, 1, records < 2)


@pytest.mark.parametrize(
    ("has_address", "header", "life"),
    [(True, {}, 30), (False, {}, 5), (False, {"rcode": 3}, 5), (True, {"tc": 1}, 0), (False, {"rcode": 2}, 0)],
)
def test_an_answer_is_cached_for_its_shortest_ttl_unless_it_is_an_error(has_address, header, life):
    asked, reply = question("web.test"), DNSRecord.question("web.test").reply()
    reply.add_answer(*RR.fromZone("web.test. 30 A 10.0.0.1") * has_address)
    reply.add_auth(*RR.fromZone(f"{'a' * 63}. 60 SOA a. b. 1 2 3 4 5\n. 70 NS ."))
    for name, value in header.items():
        setattr(reply.header, name, value)
    data = bytes(reply.pack())
    times = wire.times(data, asked)
    aged = DNSRecord.parse(wire.aged(data, times, 40, asked))
    assert (times.life, [record.ttl for record in aged.rr + aged.auth]) == (life, [0] * has_address + [20, 30])
    for damaged in (data[:-1], data.replace(b"web", b"www"), data[:5] + b"\2" + data[6:]):
        with pytest.raises(ValueError, match=r"another question|without its end"):
            wire.times(damaged, asked)


def test_the_addresses_of_an_answer_are_read_without_its_other_records() -> None:
    answer = DNSRecord.parse(wire.query("web.example", wire.A)).reply()
    assert str(answer.q.qname) == "web.example."
    answer.add_answer(*RR.fromZone("web.example. 5 CNAME a.\na. 5 A 10.0.0.1\na. 5 AAAA fd00::1"))
    data = bytes(answer.pack())
    assert wire.addresses(data) == ["10.0.0.1", "fd00::1"]
    for length in (5, 20, len(data) - 1):
        with pytest.raises(ValueError, match=r"without its end|address"):
            wire.addresses(data[:length])
