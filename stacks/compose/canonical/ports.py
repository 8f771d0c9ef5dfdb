"""Readers of published ports in their short and long forms."""

import ipaddress
from typing import Any

from flota.specs.errors import BadValue
from flota.specs.messages.enum_names import word
from flota.specs.syntax.ports import (
    ALLOW,
    ALLOW_FORM,
    INTERFACE,
    PROXY_PROTOCOL,
    is_client_network,
    mode_of,
    parse_port,
    protocol_of,
    proxy_protocol_of,
    published_ports,
)
from flota.stacks.compose.invalid_values import leave_out
from flota.stacks.compose.limits import PORTS, count_copy, spend
from flota.stacks.compose.tree import Items, Map, SourceLocation, copy, text_of
from flota.v1.types_pb2 import PortConfig


def ports(value: Any, location: SourceLocation) -> Items:
    """A list of {target, published, protocol, mode, …}; a range becomes one entry for each port."""
    made = Items(value.place)
    for index, each in enumerate(value):
        here = location.of(value, index)
        if isinstance(each, Map) and "target" not in each:
            leave_out(here, each, "a port has no target")
            continue
        try:
            entries = _long_ports(each) if isinstance(each, Map) else _short_ports(_text(each), here)
        except BadValue as error:
            raise here.bad(error) from None
        for entry in entries:
            made.put(entry, here.place)
    return made


def _text(value: Any) -> str:
    """Return a port as a string. Numbers use their YAML value, as in Docker's tools: 0x50 is 80, and 012 is 10."""
    return str(int(value)) if isinstance(value, int) else text_of(value)


def _short_ports(text: str, location: SourceLocation) -> list[Map]:
    if "=" in text:
        raise BadValue(text, "in a file the long form is a mapping with target:, published:, protocol:, mode:")
    front = text.partition("/")[0].rpartition(":")[0]
    address = front.rpartition(":")[0].strip("[]")
    entries = []
    configs = parse_port(text)
    spend(PORTS, len(configs), location.place)
    for config in configs:
        entry = Map(location.place)
        if address:
            entry.put("host_ip", _address(address, text))
        _put_port(entry, config)
        entries.append(entry)
    return entries


def _put_port(entry: Map, config: PortConfig) -> None:
    entry.put("target", config.target_port)
    if config.published_port:
        entry.put("published", str(config.published_port))
    entry.put("protocol", word(PortConfig.Protocol, config.protocol))
    entry.put("mode", word(PortConfig.PublishMode, config.publish_mode))


def _address(text: str, whole: object) -> str:
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise BadValue(whole, f"{text!r} is not an IP address") from None


def _long_ports(entry: Map) -> list[Map]:
    """Expand a long-form port into one entry per port of its range."""
    shown = " ".join(f"{key}={text_of(value)}" for key, value in entry.items())
    common = PortConfig(
        protocol=protocol_of(entry.get("protocol") or "tcp", shown),
        publish_mode=mode_of(entry.get("mode") or "ingress", shown),
    )
    if PROXY_PROTOCOL in entry:
        proxy_protocol_of(text_of(entry[PROXY_PROTOCOL]), shown)
        entry[PROXY_PROTOCOL] = text_of(entry[PROXY_PROTOCOL]).lower()
    if ALLOW in entry:
        given = entry[ALLOW]
        entry[ALLOW] = Items(entry.place_of(ALLOW), map(text_of, given if isinstance(given, Items) else [given]))
        if not entry[ALLOW] or not all(map(is_client_network, entry[ALLOW])):
            raise BadValue(", ".join(entry[ALLOW]), f"in {ALLOW}, {ALLOW_FORM}")
    if INTERFACE in entry:
        entry[INTERFACE] = text_of(entry[INTERFACE])
    if entry.get("host_ip"):
        entry["host_ip"] = _address(entry["host_ip"].strip("[]"), shown)
    published = _text(entry.get("published") or "")
    made = []
    configs = published_ports(common, _text(entry["target"]), published, shown)
    spend(PORTS, len(configs), entry.place)
    for config in configs:
        for value in entry.values():
            count_copy(value, entry.place)
        one = copy(entry)
        one.drop("published")
        _put_port(one, config)
        made.append(one)
    return made
