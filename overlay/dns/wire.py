"""DNS messages, as far as answers from our own tables need them. Pure.

A question is read and an answer written without building objects for every record: one node answers thousands a
second. Of other servers' answers only the TTLs are read, and compression pointers are not followed: they can form an
endless loop. Formats: RFC 1035, RFC 6891.
"""

import ipaddress
import struct
from collections.abc import Sequence
from dataclasses import dataclass

A, PTR, SOA, AAAA, SRV, OPT, ANY = 1, 12, 6, 28, 33, 41, 255
IN = 1
NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED = 0, 1, 2, 3, 4, 5

# Answers without EDNS fit into this many bytes over UDP.
PLAIN_SIZE = 512
_LARGEST_UDP = 4096
_MAX_NAME = 255
_QR, _AA, _TC, _RD, _RA = 0x8000, 0x0400, 0x0200, 0x0100, 0x0080
_OPCODE = 0x7800
_HEADER = struct.Struct("!HHHHHH")
_FIXED = struct.Struct("!HHIH")


@dataclass(frozen=True, slots=True)
class Question:
    """One question. `name` is in lower case without the last dot; `section` its bytes as they came (letter case kept).

    `limit` is the size in bytes an answer over UDP may have; `edns` whether the asker speaks EDNS.
    """

    id: int
    flags: int
    name: str
    kind: int
    section: bytes
    limit: int
    edns: bool


class Malformed(ValueError):
    """An invalid query; `reply` is the error for the client, None if it cannot be answered at all."""

    def __init__(self, reply: bytes | None) -> None:
        super().__init__("malformed DNS question")
        self.reply = reply


def parse(data: bytes) -> Question:
    """Read a query. Raises Malformed."""
    if len(data) < 12:
        raise Malformed(None)
    identifier, flags, questions, _answers, _authorities, additionals = _HEADER.unpack_from(data)
    if flags & _QR:
        raise Malformed(None)
    if flags & _OPCODE:
        raise Malformed(_HEADER.pack(identifier, _QR | (flags & (_OPCODE | _RD)) | NOTIMP, 0, 0, 0, 0))
    refusal = Malformed(_HEADER.pack(identifier, _QR | (flags & _RD) | FORMERR, 0, 0, 0, 0))
    if questions != 1:
        raise refusal
    labels = []
    offset = 12
    try:
        while length := data[offset]:
            if length > 63 or offset + length >= len(data) or offset + length > 12 + _MAX_NAME:
                raise refusal
            labels.append(data[offset + 1 : offset + 1 + length])
            offset += 1 + length
        kind, _class = struct.unpack_from("!HH", data, offset + 1)
    except (IndexError, struct.error):
        raise refusal from None
    end = offset + 5
    limit, edns = PLAIN_SIZE, False
    # OPT, if it is there, is almost always the only additional record: root name, type, size.
    if additionals and len(data) >= end + 5 and data[end] == 0 and data[end + 1 : end + 3] == b"\x00\x29":
        edns = True
        limit = min(max(PLAIN_SIZE, int.from_bytes(data[end + 3 : end + 5], "big")), _LARGEST_UDP)
    name = b".".join(labels).decode("latin-1").lower()
    return Question(identifier, flags, name, kind, data[12:end], limit, edns)


def reply(question: Question, code: int = NOERROR, records: Sequence[bytes] = (), limit: int | None = None) -> bytes:
    """An answer of ours. Records that do not fit into `limit` bytes are left out, and the answer says so (TC)."""
    extra = b"\x00\x00\x29" + struct.pack("!HIH", _LARGEST_UDP, 0, 0) if question.edns else b""
    flags = _QR | _AA | _RA | (question.flags & _RD) | code
    count = len(records)
    if limit is not None:
        room = limit - 12 - len(question.section) - len(extra)
        for fits, record in enumerate(records):
            room -= len(record)
            if room < 0:
                flags |= _TC
                count = fits
                break
    header = _HEADER.pack(question.id, flags, 1, count, 0, 1 if question.edns else 0)
    return b"".join((header, question.section, *records[:count], extra))


@dataclass(frozen=True, slots=True)
class Times:
    """Where in an answer times to live stand, and the seconds for which all of it holds; 0: it is not to be kept."""

    places: tuple[int, ...]
    life: int


def times(answer: bytes, question: Question) -> Times:
    """Of another server's answer. Looks at no byte twice. Raises ValueError for what is no answer to `question`."""
    _, flags, questions, answers, authorities, _ = _HEADER.unpack_from(answer)
    end = 12 + len(question.section)
    if questions != 1 or answer[12:end].lower() != question.section.lower():
        raise ValueError("the answer to another question")
    places, lives = [], []
    try:
        for number in range(answers + authorities):
            end = _after_name(answer, end)
            kind, _class, life, size = _FIXED.unpack_from(answer, end)
            places.append(end + 4)
            lives.append(life)
            end += _FIXED.size + size
            if end > len(answer):
                raise ValueError("a record without its end")
            if kind == SOA and not answers and number >= answers:
                # How long the name does not exist (RFC 2308).
                lives.append(int.from_bytes(answer[end - 4 : end], "big"))
    except (IndexError, struct.error):
        raise ValueError("a record without its end") from None
    kept = not flags & _TC and flags & 0x0F in (NOERROR, NXDOMAIN)
    return Times(tuple(places), min(lives, default=0) if kept else 0)


def aged(answer: bytes, found: Times, seconds: int, question: Question) -> bytes:
    """An answer that was kept so long, to `question`: its number, and the letters as they were asked for (0x20)."""
    result = bytearray(answer)
    result[:2] = question.id.to_bytes(2, "big")
    result[12 : 12 + len(question.section)] = question.section
    for place in found.places:
        left = max(0, int.from_bytes(result[place : place + 4], "big") - seconds)
        result[place : place + 4] = left.to_bytes(4, "big")
    return bytes(result)


def _after_name(data: bytes, at: int) -> int:
    while length := data[at]:
        if length >= 0xC0:
            return at + 2
        if length > 63:
            raise ValueError("a name of an unknown form")
        at += 1 + length
    return at + 1


def address_record(address: str, ttl: int) -> bytes:
    """A or AAAA for the name in the question (a pointer to it). `ttl` in seconds."""
    packed = ipaddress.ip_address(address).packed
    return b"\xc0\x0c" + _FIXED.pack(A if len(packed) == 4 else AAAA, IN, ttl, len(packed)) + packed


def name_record(name: str, ttl: int) -> bytes:
    """PTR for the name in the question. Labels longer than 63 bytes are cut."""
    encoded = encode_name(name)
    return b"\xc0\x0c" + _FIXED.pack(PTR, IN, ttl, len(encoded)) + encoded


def service_record(target: str, port: int, ttl: int) -> bytes:
    """SRV for the name in the question: one of several that are alike. Labels longer than 63 bytes are cut."""
    data = struct.pack("!HHH", 0, 1, port) + encode_name(target)
    return b"\xc0\x0c" + _FIXED.pack(SRV, IN, ttl, len(data)) + data


def encode_name(name: str) -> bytes:
    """A name in DNS's form, not compressed."""
    labels = [label.encode("latin-1", "replace")[:63] for label in name.split(".") if label]
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\x00"


def reverse_address(name: str) -> str | None:
    """The address a reverse name asks for: "5.1.0.10.in-addr.arpa" → "10.0.1.5"; None if it is no such name."""
    try:
        if name.endswith(".in-addr.arpa"):
            return str(ipaddress.IPv4Address(".".join(reversed(name[: -len(".in-addr.arpa")].split(".")))))
        if name.endswith(".ip6.arpa"):
            digits = "".join(reversed(name[: -len(".ip6.arpa")].split(".")))
            return str(ipaddress.IPv6Address(bytes.fromhex(digits)))
    except ValueError:
        return None
    return None
