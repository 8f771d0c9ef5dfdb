"""Published ports: `8080:80/udp`, `3000-3005:3000-3005`, `127.0.0.1:5432:5432`,
`target=80,published=8080,mode=host`."""

import ipaddress
from collections.abc import Sequence

from flota.specs.errors import BadValue, did_you_mean
from flota.specs.messages.enum_names import read_word
from flota.specs.syntax.pairs import read_pairs
from flota.v1.types_pb2 import PortConfig

SHORT_FORM = "[[ADDRESS:]PUBLISHED:]TARGET[/tcp|udp|sctp] is needed, such as 8080:80 or 53:53/udp"
_LONG_KEYS = ("target", "published", "protocol", "mode", "name", "host-ip", "interface", "proxy-protocol", "allow")
# Extension keys for port options that the Compose specification lacks.
PROXY_PROTOCOL = "x-proxy-protocol"
INTERFACE = "x-interface"
ALLOW = "x-allow"
ALLOW_FORM = "an address, or a network without host bits such as 10.0.5.0/24, is needed"


def parse_port(text: str) -> list[PortConfig]:
    """Parse published ports in short (`8080:80`) or long (`published=8080,target=80`) syntax. Raises BadValue."""
    return _long(text) if "=" in text else _short(text)


def host_address(text: str) -> str:
    """Normalize the host address of a published port. Return "" for all addresses. Raises ValueError."""
    if not text:
        return ""
    address = ipaddress.ip_address(text.removeprefix("[").removesuffix("]"))
    return "" if address.is_unspecified else str(address)


def is_client_network(text: str) -> bool:
    """Whether the text is a valid entry of a port's `allow` list."""
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return False
    return "%" not in text


def port_number(text: str, whole: object, zero: bool = False) -> int:
    """Parse a port number. 0 (any free port) requires `zero`. `whole` is the input that the error quotes."""
    if not text.isascii() or not text.isdigit() or not (0 if zero else 1) <= int(text) <= 65535:
        raise BadValue(whole, f"{text!r} is not a port from {0 if zero else 1} to 65535")
    return int(text)


def protocol_of(text: str, whole: object) -> PortConfig.Protocol.ValueType:
    """tcp, udp or sctp."""
    return read_word(PortConfig.Protocol, text, "protocol", whole)


def mode_of(text: str, whole: object) -> PortConfig.PublishMode.ValueType:
    """ingress or host."""
    return read_word(PortConfig.PublishMode, text, "mode", whole)


def proxy_protocol_of(text: str, whole: object) -> PortConfig.ProxyProtocol.ValueType:
    """v1 or v2."""
    return read_word(PortConfig.ProxyProtocol, text, "PROXY protocol", whole, but=("none",))


def _short(text: str) -> list[PortConfig]:
    ports, _, protocol_text = text.partition("/")
    protocol = protocol_of(protocol_text, text) if protocol_text else PortConfig.PROTOCOL_TCP
    front, _, target = ports.rpartition(":")
    address, _, published = front.rpartition(":")
    return published_ports(PortConfig(protocol=protocol, host_address=_address(address, text)), target, published, text)


def _address(text: str, whole: str) -> str:
    try:
        return host_address(text)
    except ValueError:
        raise BadValue(whole, f"{text!r} is not an IP address") from None


def published_ports(common: PortConfig, target: str, published: str, whole: object) -> list[PortConfig]:
    """Expand port ranges into single ports. Several published ports may map to one target. Raises BadValue."""
    targets = _range(target, whole)
    publisheds = _range(published, whole, zero=True) if published else [0] * len(targets)
    if len(targets) == 1:
        targets = [*targets] * len(publisheds)
    if len(publisheds) != len(targets):
        raise BadValue(whole, "both ranges of ports must have the same length")
    made = []
    for target_port, published_port in zip(targets, publisheds, strict=True):
        port = PortConfig(target_port=target_port, published_port=published_port)
        port.MergeFrom(common)
        made.append(port)
    return made


def _range(text: str, whole: object, zero: bool = False) -> Sequence[int]:
    if not text:
        raise BadValue(whole, SHORT_FORM)
    first, dash, last = text.partition("-")
    start = port_number(first, whole, zero)
    end = port_number(last, whole, zero) if dash else start
    if end < start:
        raise BadValue(whole, f"the range {text!r} ends before it begins")
    return range(start, end + 1)


def _long(text: str) -> list[PortConfig]:
    port, target, published = PortConfig(), "", ""
    for key, value in read_pairs(text, _LONG_KEYS):
        match key:
            case "target":
                target = value
            case "published":
                published = value
            case "protocol":
                port.protocol = protocol_of(value, text)
            case "mode":
                port.publish_mode = mode_of(value, text)
            case "name":
                port.name = value
            case "host-ip":
                port.host_address = _address(value, text)
            case "interface":
                port.interface = value
            case "allow" if is_client_network(value):
                port.allow.append(value)
            case "allow":
                raise BadValue(text, f"allow={value}: {ALLOW_FORM}")
            case "proxy-protocol":
                port.proxy_protocol = proxy_protocol_of(value, text)
            case _:
                raise BadValue(text, f"the key {key!r} is not known{did_you_mean(key, _LONG_KEYS)}")
    if not target:
        raise BadValue(text, "target=PORT is missing")
    return published_ports(port, target, published, text)
