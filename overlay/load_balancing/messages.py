"""Encodes the rules of desired/virtual_addresses.py as netlink messages.

Each IP version has a table `flota`. Its map `services` leads from a virtual address to a chain, whose rules choose a
task. Connections to an address in the set `addresses` are refused if no rule has translated them:

    table ip flota {
        map services { type ipv4_addr : verdict; }
        set addresses { type ipv4_addr; }
        set called { type ipv4_addr; flags dynamic; }
        chain output {
            type nat hook output priority -100; policy accept;
            ip daddr 127.0.0.11 udp dport 53 dnat to 127.0.0.11:61053
            ip daddr 127.0.0.11 tcp dport 53 dnat to 127.0.0.11:61053
            add @called { ip daddr & 0.0.15.255 }
            ip daddr vmap @services
        }
        chain refuse {
            type filter hook output priority filter; policy accept;
            ct state established accept
            ip daddr @addresses meta l4proto tcp reject with tcp reset
            ip daddr @addresses reject with icmp type host-unreachable
        }
        chain prerouting {
            type nat hook prerouting priority -100; policy accept;
            add @called { ip daddr & 0.0.15.255 }
            ip daddr vmap @services
        }
        chain forward {
            type filter hook forward priority filter; policy accept;
            ct state established accept
            ip daddr @addresses meta l4proto tcp reject with tcp reset
            ip daddr @addresses reject with icmp type host-unreachable
        }
    }

The first two rules redirect queries for 127.0.0.11 port 53 to the task's DNS server. That server listens on another
port, so that a container can run its own DNS server. The last two chains serve packets that the task forwards.

The set `called` tells whether the task can have conntrack entries for an address, which is far cheaper than listing
them. It records every destination, because a flow may be older than its virtual address. The mask limits its size.
"""

import socket
from collections.abc import Iterable
from functools import cache, lru_cache

from flota.overlay.desired.virtual_addresses import CHAIN, MAX_HELD_RATE, ROW, Command, Do
from flota.overlay.kernel import nft_messages as nft

_SERVICES, _ADDRESSES = "services", "addresses"
_CALLED, _CALLED_MASK = "called", 0xFFF
_OUTPUT, _REFUSE, _PREROUTING, _FORWARD = "output", "refuse", "prerouting", "forward"


@cache
def new_table(version: int, resolver: str = "", port: int = 0) -> tuple[bytes, ...]:
    """Return the messages that create a task's table, without virtual addresses. DNS goes to `resolver`:`port`."""
    return (
        nft.new_table(version),
        nft.new_address_set(version, _SERVICES, to_verdicts=True),
        nft.new_address_set(version, _ADDRESSES),
        *_base_chains(version, resolver, port),
    )


def _base_chains(version: int, resolver: str, port: int) -> tuple[bytes, ...]:
    """Return the messages that add the base chains to a table."""
    protocols = (socket.IPPROTO_UDP, socket.IPPROTO_TCP) if resolver else ()
    translation = nft.record_destination(version, _CALLED, _CALLED_MASK), nft.by_destination(version, _SERVICES)
    refusal = nft.accept_established(), *(nft.refuse(version, _ADDRESSES, with_reset) for with_reset in (True, False))
    return (
        nft.new_address_set(version, _CALLED, dynamic=True),
        nft.new_chain(version, _OUTPUT, "nat", -100),
        nft.new_chain(version, _REFUSE, "filter", 0),
        nft.new_chain(version, _PREROUTING, "nat", -100, nft.PREROUTING),
        nft.new_chain(version, _FORWARD, "filter", 0, nft.FORWARD),
        *(nft.new_rule(version, _OUTPUT, nft.to_other_port(one, resolver, 53, port)) for one in protocols),
        *(nft.new_rule(version, chain, rule) for chain in (_OUTPUT, _PREROUTING) for rule in translation),
        *(nft.new_rule(version, chain, rule) for chain in (_REFUSE, _FORWARD) for rule in refusal),
    )


@lru_cache(maxsize=1024)
def call_record(address: str) -> bytes:
    """Return the request for an address's element in the set `called`."""
    return nft.get_address(_names(address)[0], _CALLED, address, _CALLED_MASK)


def messages(commands: Iterable[Command]) -> list[bytes]:
    """Return the netlink messages that execute `commands`."""
    result: list[bytes] = []
    # By IP version: the new elements of `services` and of `addresses`. One message adds those of all services.
    added: dict[int, tuple[list[bytes], list[bytes]]] = {4: ([], []), 6: ([], [])}
    for do, address, tasks, length in commands:
        if do is Do.ADD:
            version, chain, service, element = _addition(address)
            result.append(chain)
            added[version][0].append(service)
            added[version][1].append(element)
        elif do is Do.ADD_RULE:
            [(turn, task)] = tasks.items()
            result.append(_first_rule(address, task, turn, length))
        elif do is Do.FILL_PLACES or do is Do.CLEAR_PLACES:
            version, _, row = _names(address)
            result += (nft.add_to_row if do is Do.FILL_PLACES else nft.remove_from_row)(version, row, tasks)
        else:
            result += _constant(do, address, length)
    for version, (services, addresses) in added.items():
        if services:
            result += nft.add_elements(version, _SERVICES, services)
            result += nft.add_elements(version, _ADDRESSES, addresses)
    return result


@lru_cache(maxsize=1024)
def _names(address: str) -> tuple[int, str, str]:
    """Return a virtual address's IP version, chain name and backend map name. The names contain no colons."""
    name = address.replace(":", "-")
    return 6 if ":" in address else 4, CHAIN + name, ROW + name


@lru_cache(maxsize=1024)
def _addition(address: str) -> tuple[int, bytes, bytes, bytes]:
    """Return an address's IP version, the message for its chain, and its elements of `services` and `addresses`."""
    version, chain, _ = _names(address)
    return version, nft.new_chain(version, chain), nft.address_element(address, chain), nft.address_element(address)


# Cached, because every task of a node gets the same messages when a backend is added or removed.
@lru_cache(maxsize=4096)
def _first_rule(address: str, task: str, turn: int, length: int) -> bytes:
    version, chain, _ = _names(address)
    is_its_turn = nft.is_turn(turn, length) if length > 1 else b""
    return nft.new_rule(version, chain, is_its_turn, nft.to_task(version, task), is_first=True)


@lru_cache(maxsize=1024)
def _constant(do: Do, address: str, length: int) -> tuple[bytes, ...]:
    version, chain, row = _names(address)
    match do:
        case Do.REMOVE:
            return (
                *nft.remove_address(version, _SERVICES, address),
                *nft.remove_address(version, _ADDRESSES, address),
                nft.flush_chain(version, chain),
                nft.remove_chain(version, chain),
            )
        case Do.CLEAR_RULES:
            return (nft.flush_chain(version, chain),)
        case Do.SET_RULE_FOR_ROW:
            rule = (nft.new_rule(version, chain, nft.in_turn(version, length, row)),) if length else ()
            return nft.flush_chain(version, chain), *rule
        case Do.HOLD:
            return nft.flush_chain(version, chain), nft.new_rule(version, chain, nft.drop_syn(MAX_HELD_RATE))
        case Do.ADD_ROW:
            return (nft.new_row(version, row),)
        case Do.CLEAR_ROW:
            return (nft.flush_set(version, row),)
        case _:
            assert do is Do.REMOVE_ROW
            return (nft.remove_set(version, row),)
