"""Encodes the nf_tables netlink messages for the tables in tasks' namespaces and on their bridge ports. Pure.

libnftables supports all messages but takes a millisecond per load. That is too slow for rules that change in every task
of a node whenever one task starts or stops. Numbers and layouts come from linux/netfilter/nf_tables.h. The first
argument of `_attribute`, `_number`, `_name` and `_nest` is the attribute's NFTA_… number. Attributes are in network
byte order, and values that rules compute are in host byte order.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping
from itertools import batched
from typing import NamedTuple

from flota.specs.networks.packed_addresses import packed_address

HEADER = struct.Struct("=IHHII")
ACKNOWLEDGE = 0x4  # NLM_F_ACK
_FAMILY = struct.Struct(">BBH")
_ATTRIBUTE = struct.Struct("=HH")
_NESTED = 0x8000
_REQUEST, _CREATE, _APPEND = 0x1, 0x400, 0x800  # NLM_F_…
_BEGIN, _END, _SUBSYSTEM = 0x10, 0x11, 10  # NFNL_MSG_BATCH_…, NFNL_SUBSYS_NFTABLES
_BATCH_BEGIN, _BATCH_END = (
    HEADER.pack(20, kind, _REQUEST, 0, 0) + _FAMILY.pack(0, 0, _SUBSYSTEM) for kind in (_BEGIN, _END)
)
_NEWTABLE, _NEWCHAIN, _DELCHAIN, _NEWRULE, _DELRULE = 0, 3, 5, 6, 8  # NFT_MSG_…
_NEWSET, _DELSET, _NEWSETELEM, _GETSETELEM, _DELSETELEM = 9, 11, 12, 13, 14
_MAP, _DYNAMIC = 0x8, 0x20  # NFT_SET_…
PREROUTING, FORWARD, OUTPUT = 0, 2, 3  # NF_INET_…
_OWNER = 0x2  # NFT_TABLE_F_OWNER
_VERDICT, _FIRST, _SECOND = 0, 1, 2  # registers
_EQUAL, _NOT_EQUAL, _LTE, _GTE = 0, 1, 3, 5  # NFT_CMP_…
_DROP, _ACCEPT, _GOTO = 0, 1, -4  # NF_DROP, NF_ACCEPT, NFT_GOTO
_TCP = 6
_IN_NETWORK_HEADER, _IN_TRANSPORT_HEADER = 1, 2  # NFT_PAYLOAD_…
# Key and data types, which `nft` needs to list a set.
_INTEGER, _TO_VERDICT = 4, 0xFFFFFF00
# Elements per message, limited because a list attribute's length has 16 bits. The largest element has 92 bytes.
_MAX_ELEMENTS = 700
# The layouts of a backend map ("row") element: with only the key (a position), or with key and data (an address).
_PLACE = struct.Struct("=HH HH HH I")
_PLACE_OF = {4: struct.Struct("=HH HH HH I HH HH 4s"), 6: struct.Struct("=HH HH HH I HH HH 16s")}

_TABLE = "flota"
# Pass NETDEV instead of an IP version to select the table of per-device rules (NFPROTO_NETDEV).
NETDEV, _NETDEV_FAMILY = 0, 5


class _Version(NamedTuple):
    """The constants that differ between IPv4 and IPv6.

    `destination` is the offset of the destination address in the IP header. `unreachable` is the ICMP code for an
    unreachable host. `nft` needs `type` and the user data in `shown` to list a backend map.
    """

    family: int
    length: int
    destination: int
    type: int
    unreachable: int
    shown: str


# The user data that makes libnftables list a map as `typeof numgen inc mod 65536 : ip daddr` (or `ip6 daddr`).
_SHOWN_KEYS = "000401000000 010402000000 031a 0004170000000112000400000000010400000100020400000000"
_VERSIONS = {
    4: _Version(2, 4, 16, 7, 1, f"{_SHOWN_KEYS} 0414 000407000000010c00040c00000001040c000000"),
    6: _Version(10, 16, 24, 8, 3, f"{_SHOWN_KEYS} 0414 000407000000010c00040d000000010409000000"),
}


def _attribute(kind: int, value: bytes) -> bytes:
    length = len(value)
    return _ATTRIBUTE.pack(4 + length, kind) + value + bytes(-length % 4)


def _nest(kind: int, *parts: bytes) -> bytes:
    return _attribute(kind | _NESTED, b"".join(parts))


def _number(kind: int, value: int) -> bytes:
    return _attribute(kind, struct.pack(">I", value & 0xFFFFFFFF))


def _name(kind: int, value: str) -> bytes:
    return _attribute(kind, value.encode() + b"\0")


def _message(kind: int, version: int, *attributes: bytes, how: int = 0) -> bytes:
    body = b"".join(attributes)
    length = HEADER.size + _FAMILY.size + len(body)
    header = HEADER.pack(length, _SUBSYSTEM << 8 | kind, _REQUEST | how, 0, 0)
    return header + _FAMILY.pack(_NETDEV_FAMILY if version == NETDEV else _VERSIONS[version].family, 0, 0) + body


def transaction(messages: Iterable[bytes]) -> bytearray:
    """Wrap the messages in one atomic batch. The kernel acknowledges the last message once the batch is applied."""
    parts = [_BATCH_BEGIN, *messages, _BATCH_END]
    together = bytearray().join(parts)
    start = len(together) - len(_BATCH_END) - len(parts[-2])
    (flags,) = struct.unpack_from("=H", together, start + 6)
    struct.pack_into("=H", together, start + 6, flags | ACKNOWLEDGE)
    return together


def new_table(version: int) -> bytes:
    return _message(_NEWTABLE, version, _name(1, _TABLE), _number(2, 0))


def new_owned_table(version: int, name: str) -> bytes:
    """Create a table that only the sending socket can change, and that ends with that socket (Linux 5.12)."""
    return _message(_NEWTABLE, version, _name(1, name), _number(2, _OWNER))


def new_chain(
    version: int, name: str, kind: str = "", priority: int = 0, hook: int = OUTPUT, table: str = _TABLE
) -> bytes:
    """Create a regular chain or, with `kind`, a base chain that accepts by default."""
    base = (_name(7, kind), _number(5, _ACCEPT), _nest(4, _number(1, hook), _number(2, priority))) if kind else ()
    return _message(_NEWCHAIN, version, _name(1, table), _name(3, name), *base, how=_CREATE)


def new_ingress_chain(device: str) -> bytes:
    """A chain named after a device, for the frames that it receives. It drops what no rule accepts."""
    hook = _nest(4, _number(1, 0), _number(2, 0), _name(3, device))
    base = (_name(7, "filter"), _number(5, _DROP), hook)
    return _message(_NEWCHAIN, NETDEV, _name(1, _TABLE), _name(3, device), *base, how=_CREATE)


def remove_chain(version: int, name: str) -> bytes:
    return _message(_DELCHAIN, version, _name(1, _TABLE), _name(3, name))


def flush_chain(version: int, name: str) -> bytes:
    return _message(_DELRULE, version, _name(1, _TABLE), _name(2, name))


def new_rule(version: int, chain: str, *expressions: bytes, table: str = _TABLE, is_first: bool = False) -> bytes:
    how = _CREATE if is_first else _CREATE | _APPEND
    return _message(_NEWRULE, version, _name(1, table), _name(2, chain), _nest(4, *expressions), how=how)


def new_address_set(version: int, name: str, to_verdicts: bool = False, *, dynamic: bool = False) -> bytes:
    """Create a set of addresses, or a verdict map from addresses to chains. Rules can add to a `dynamic` set."""
    about = _VERSIONS[version]
    verdicts = (_number(6, _TO_VERDICT), _number(7, 0)) if to_verdicts else ()
    keys = (_number(4, about.type), _number(5, about.length))
    flags = (_MAP if to_verdicts else 0) | (_DYNAMIC if dynamic else 0)
    attributes = (_name(2, name), _number(3, flags), *keys, *verdicts, _number(10, 1))
    return _message(_NEWSET, version, _name(1, _TABLE), *attributes, how=_CREATE)


def new_row(version: int, name: str) -> bytes:
    """Create a backend map from positions to addresses."""
    about = _VERSIONS[version]
    data = (_number(6, about.type), _number(7, about.length))
    attributes = (_name(2, name), _number(3, _MAP), _number(4, _INTEGER), _number(5, 4), *data, _number(10, 1))
    shown = _attribute(13, bytes.fromhex(about.shown))
    return _message(_NEWSET, version, _name(1, _TABLE), *attributes, shown, how=_CREATE)


def remove_set(version: int, name: str) -> bytes:
    return _message(_DELSET, version, _name(1, _TABLE), _name(2, name))


def flush_set(version: int, name: str) -> bytes:
    return _message(_DELSETELEM, version, _name(1, _TABLE), _name(2, name))


def _elements(kind: int, version: int, name: str, listed: list[bytes], how: int = 0) -> Iterator[bytes]:
    for batch in batched(listed, _MAX_ELEMENTS):
        yield _message(kind, version, _name(1, _TABLE), _name(2, name), _nest(3, *batch), how=how)


def add_to_row(version: int, name: str, tasks: Mapping[int, str]) -> Iterator[bytes]:
    # Pack directly, because `_nest` and `_attribute` would take five times as long.
    pack, length = _PLACE_OF[version].pack, _VERSIONS[version].length
    first, key, data = (24 + length, 1 | _NESTED), (12, 1 | _NESTED, 8, 1), (8 + length, 2 | _NESTED, 4 + length, 1)
    listed = [pack(*first, *key, place, *data, packed_address(one)) for place, one in tasks.items()]
    return add_elements(version, name, listed)


def remove_from_row(version: int, name: str, places: Iterable[int]) -> Iterator[bytes]:
    listed = [_PLACE.pack(16, 1 | _NESTED, 12, 1 | _NESTED, 8, 1, place) for place in places]
    return _elements(_DELSETELEM, version, name, listed)


def address_element(address: str, chain: str = "") -> bytes:
    """An element of a set, or of a verdict map with a goto to `chain`."""
    to_chain = (_nest(2, _nest(2, _number(1, _GOTO), _name(2, chain))),) if chain else ()
    return _nest(1, _nest(1, _attribute(1, packed_address(address))), *to_chain)


def add_elements(version: int, name: str, elements: list[bytes]) -> Iterator[bytes]:
    return _elements(_NEWSETELEM, version, name, elements, _CREATE)


def remove_address(version: int, name: str, address: str) -> Iterator[bytes]:
    return _elements(_DELSETELEM, version, name, [address_element(address)])


def get_address(version: int, name: str, address: str, mask: int) -> bytes:
    """Ask whether `record_destination` has added an address to a set."""
    masked = (int.from_bytes(packed_address(address)) & mask).to_bytes(_VERSIONS[version].length)
    return next(_elements(_GETSETELEM, version, name, [_nest(1, _nest(1, _attribute(1, masked)))]))


def _expression(name: str, *attributes: bytes) -> bytes:
    return _nest(1, _name(1, name), _nest(2, *attributes))


def _field(base: int, offset: int, length: int) -> bytes:
    """Load a field of a header."""
    return _expression("payload", _number(1, _FIRST), _number(2, base), _number(3, offset), _number(4, length))


def _compare(how: int, value: bytes) -> bytes:
    return _expression("cmp", _number(1, _FIRST), _number(2, how), _nest(3, _attribute(1, value)))


def _load(register: int, value: bytes) -> bytes:
    return _expression("immediate", _number(1, register), _nest(2, _attribute(1, value)))


def _protocol_is(number: int) -> bytes:
    # NFT_META_L4PROTO
    return _expression("meta", _number(2, 16), _number(1, _FIRST)) + _compare(_EQUAL, bytes([number]))


def link_field_is(offset: int, value: bytes, *, equal: bool = True) -> bytes:
    """Compare a field of the Ethernet header."""
    return _field(0, offset, len(value)) + _compare(_EQUAL if equal else _NOT_EQUAL, value)


def network_field_is(offset: int, value: bytes) -> bytes:
    """Compare a field of the IP or ARP header."""
    return _field(_IN_NETWORK_HEADER, offset, len(value)) + _compare(_EQUAL, value)


def network_field_within(offset: int, first: bytes, last: bytes) -> bytes:
    """Compare a field of the IP or ARP header with a range."""
    return _field(_IN_NETWORK_HEADER, offset, len(first)) + _compare(_GTE, first) + _compare(_LTE, last)


def transport_field_is(protocol: int, offset: int, value: bytes) -> bytes:
    """Compare a field of the header of an IP protocol."""
    return _protocol_is(protocol) + _field(_IN_TRANSPORT_HEADER, offset, len(value)) + _compare(_EQUAL, value)


def verdict(*, accept: bool) -> bytes:
    """`accept` or `drop`"""
    return _expression("immediate", _number(1, _VERDICT), _nest(2, _nest(2, _number(1, _ACCEPT if accept else _DROP))))


def _destination(version: int) -> bytes:
    about = _VERSIONS[version]
    return _field(_IN_NETWORK_HEADER, about.destination, about.length)


def _translate(version: int, with_port: bool = False) -> bytes:
    """Send the connection to the address in the first register, and to the port in the second."""
    port = (_number(5, _SECOND), _number(7, 2)) if with_port else ()  # NF_NAT_RANGE_PROTO_SPECIFIED
    return _expression("nat", _number(1, 1), _number(2, _VERSIONS[version].family), _number(3, _FIRST), *port)


def to_other_port(protocol: int, address: str, port: int, other: int) -> bytes:
    """`ip daddr ADDRESS udp dport PORT dnat to ADDRESS:OTHER`"""
    here = packed_address(address)
    asked = _destination(4) + _compare(_EQUAL, here) + _protocol_is(protocol)
    asked += _field(_IN_TRANSPORT_HEADER, 2, 2) + _compare(_EQUAL, struct.pack(">H", port))
    return asked + _load(_FIRST, here) + _load(_SECOND, struct.pack(">H", other)) + _translate(4, with_port=True)


def to_transparent_socket(address: str, port: int, other: int) -> bytes:
    """`ip daddr ADDRESS tcp dport PORT tproxy to ADDRESS:OTHER`"""
    here = packed_address(address)
    asked = _destination(4) + _compare(_EQUAL, here) + transport_field_is(_TCP, 2, struct.pack(">H", port))
    divert = _expression("tproxy", _number(1, _VERSIONS[4].family), _number(2, _FIRST), _number(3, _SECOND))
    return asked + _load(_FIRST, here) + _load(_SECOND, struct.pack(">H", other)) + divert


def by_destination(version: int, name: str) -> bytes:
    """`ip daddr vmap @NAME`"""
    found = _expression("lookup", _number(2, _FIRST), _number(3, _VERDICT), _name(1, name))
    return _destination(version) + found


def record_destination(version: int, name: str, mask: int) -> bytes:
    """`add @NAME { ip daddr & MASK }`"""
    add = _expression("dynset", _name(1, name), _number(3, 0), _number(4, _FIRST))
    return _destination(version) + _masked(mask.to_bytes(_VERSIONS[version].length)) + add


def _masked(mask: bytes) -> bytes:
    registers = (_number(1, _FIRST), _number(2, _FIRST), _number(3, len(mask)))
    return _expression("bitwise", *registers, _nest(4, _attribute(1, mask)), _nest(5, _attribute(1, bytes(len(mask)))))


def to_task(version: int, address: str) -> bytes:
    """`dnat to ADDRESS`"""
    return _load(_FIRST, packed_address(address)) + _translate(version)


def _count(length: int) -> bytes:
    return _expression("numgen", _number(1, _FIRST), _number(2, length), _number(3, 0), _number(4, 0))


def is_turn(turn: int, length: int) -> bytes:
    """`numgen inc mod LENGTH == TURN`"""
    return _count(length) + _compare(_EQUAL, struct.pack("=I", turn))


def in_turn(version: int, length: int, row: str) -> bytes:
    """`dnat to numgen inc mod LENGTH map @ROW`"""
    task = _expression("lookup", _number(2, _FIRST), _number(3, _FIRST), _name(1, row))
    return _count(length) + task + _translate(version)


def drop_syn(rate: int) -> bytes:
    """`tcp flags syn limit rate RATE/second burst RATE packets drop`"""
    per_second = _attribute(1, struct.pack(">Q", rate)), _attribute(2, struct.pack(">Q", 1))
    is_syn = _protocol_is(_TCP) + _field(_IN_TRANSPORT_HEADER, 13, 1) + _masked(b"\2") + _compare(_NOT_EQUAL, b"\0")
    return is_syn + _expression("limit", *per_second, _number(3, rate)) + verdict(accept=False)


def accept_established() -> bytes:
    """`ct state established accept`"""
    established, nothing = struct.pack("=I", 2), bytes(4)
    state = _expression("ct", _number(2, 0), _number(1, _FIRST))
    return state + _masked(established) + _compare(_NOT_EQUAL, nothing) + verdict(accept=True)


def refuse(version: int, name: str, with_reset: bool) -> bytes:
    """`ip daddr @NAME reject with tcp reset`, or `… reject with icmp host-unreachable`"""
    found = _destination(version) + _expression("lookup", _number(2, _FIRST), _name(1, name))
    if with_reset:
        return found + _protocol_is(_TCP) + _expression("reject", _number(1, 1), _attribute(2, b"\0"))
    code = bytes([_VERSIONS[version].unreachable])
    return found + _expression("reject", _number(1, 0), _attribute(2, code))
