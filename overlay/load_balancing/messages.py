"""Encodes the rules of desired/virtual_addresses.py as netlink messages.

Each IP version has a table `flota`. Its map `services` leads from a virtual address to a chain, whose rule chooses a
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
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache
from itertools import count

from flota.overlay.desired.virtual_addresses import CHAIN, MAX_HELD_RATE, ROW, Command, Do
from flota.overlay.kernel import nft_messages as nft

_SERVICES, _ADDRESSES = "services", "addresses"
_CALLED, _CALLED_MASK = "called", 0xFFF
_OUTPUT, _REFUSE, _PREROUTING, _FORWARD = "output", "refuse", "prerouting", "forward"
# The name template for a rule's anonymous map. The kernel fills in the number.
_ANONYMOUS_ROW = "__map%d"
# The numbers by which a transaction's messages refer to its anonymous maps. Named sets have the number 1.
_row_numbers = count(2)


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


def messages(commands: Iterable[Command]) -> Iterator[bytes]:
    """Yield the netlink messages that execute `commands`, which may set each address's rule only once."""
    for do, address, tasks, length in commands:
        version, _, row = _names(address)
        if do is Do.FILL_PLACES:
            yield from nft.add_to_row(version, row, tasks)
        elif do is Do.CLEAR_PLACES:
            yield from nft.remove_from_row(version, row, tasks)
        elif do is Do.SET_RULE and len(tasks) > 1:
            yield from _rule_with_row(address, tuple(tasks.values()))
        else:
            yield from _constant(do, address, tasks.get(0, ""), length)


@lru_cache(maxsize=1024)
def _names(address: str) -> tuple[int, str, str]:
    """Return a virtual address's IP version, chain name and backend map name. The names contain no colons."""
    name = address.replace(":", "-")
    return 6 if ":" in address else 4, CHAIN + name, ROW + name


# Cached, because every task of a node gets the same messages when a backend is added or removed.
@lru_cache(maxsize=1024)
def _rule_with_row(address: str, tasks: tuple[str, ...]) -> tuple[bytes, ...]:
    """Return messages that replace a chain's rule and create its map."""
    version = _names(address)[0]
    number, flush, new_row, rule = _rule_without_elements(address, len(tasks))
    return flush, new_row, *nft.add_to_row(version, _ANONYMOUS_ROW, dict(enumerate(tasks)), number), rule


@lru_cache(maxsize=1024)
def _rule_without_elements(address: str, length: int) -> tuple[int, bytes, bytes, bytes]:
    version, chain, _ = _names(address)
    # No other address ever gets this number, so the cached messages fit into any transaction.
    number = next(_row_numbers)
    turn = nft.in_turn(version, length, _ANONYMOUS_ROW, number)
    new_row = nft.new_row(version, _ANONYMOUS_ROW, number, length)
    return number, nft.flush_chain(version, chain), new_row, nft.new_rule(version, chain, turn)


@lru_cache(maxsize=1024)
def _constant(do: Do, address: str, task: str, length: int) -> tuple[bytes, ...]:
    version, chain, row = _names(address)
    match do:
        case Do.ADD:
            return (
                nft.new_chain(version, chain),
                *nft.add_address(version, _SERVICES, address, chain),
                *nft.add_address(version, _ADDRESSES, address),
            )
        case Do.REMOVE:
            return (
                *nft.remove_address(version, _SERVICES, address),
                *nft.remove_address(version, _ADDRESSES, address),
                nft.flush_chain(version, chain),
                nft.remove_chain(version, chain),
            )
        case Do.SET_RULE:
            rule = (nft.new_rule(version, chain, nft.to_task(version, task)),) if task else ()
            return nft.flush_chain(version, chain), *rule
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
