"""Load balancing of virtual addresses: the backends of each address, and the commands that update them. Pure.

The rules (load_balancing/messages.py) live in the client task's namespace. They send new connections for a service's
virtual address round robin to its ready tasks, and conntrack keeps each connection on its backend. There is no proxy in
between, so the server sees the client task's own address. Connections to an address without a ready task are refused at
once, except during a planned change: then the SYN is dropped, and the client repeats it. Established connections bypass
the rules, so a stopping task is first removed from the rules and then finishes its open connections.

Every task's namespace has the rules of all services on its networks, so an update sends little more than what changed.
A service with few tasks has a rule for each. The first of n rules takes every n-th connection and leaves the others to
the rest, so a new task only needs a new first rule. A service with many tasks has one rule and a named nftables map,
called a row here, of which updates send only the changed elements.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from enum import Enum, auto
from functools import lru_cache
from itertools import zip_longest
from random import Random
from typing import NamedTuple

from flota.overlay.desired import sticky as sticky_tasks
from flota.overlay.desired.dns_records import starts_under_service_name, virtual_addresses
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import Balance as Way

# Virtual address → addresses of ready tasks.
type Balance = dict[str, tuple[str, ...]]

# Virtual address → backend addresses in the order of the kernel's map. Only for addresses with a named map.
type Rows = dict[str, tuple[str, ...]]
# A placeholder for backends that a previous worker loaded, and that are unknown.
_UNKNOWN = ("?",)
# Takes the place of the backends of an address whose new connections wait.
HELD = ("held",)
# The SYNs per second that one rule leaves unanswered. Further ones are refused.
MAX_HELD_RATE = 1000

# The name prefixes of chains and maps. The virtual address follows the prefix.
CHAIN, ROW = "vip_", "row_"
# A virtual address gets a named map at this many backends, and keeps it if their number falls.
_MIN_BACKENDS_FOR_MAP = 10


class Do(Enum):
    """An operation on a virtual address. Connections to the address are refused while it has no rule."""

    ADD = auto()
    REMOVE = auto()
    CLEAR_RULES = auto()
    # A new first rule sends one of every `length` connections to a task. `tasks` has it under the number of its turn.
    ADD_RULE = auto()
    # The only rule sends connections round robin to the first `length` entries of the named map.
    SET_RULE_FOR_ROW = auto()
    # The only rule drops new TCP connections.
    HOLD = auto()
    ADD_ROW = auto()
    CLEAR_ROW = auto()
    REMOVE_ROW = auto()
    # For these two operations, `tasks` is keyed by position in the map.
    FILL_PLACES = auto()
    CLEAR_PLACES = auto()


class Command(NamedTuple):
    """One step of a rule update."""

    do: Do
    address: str
    tasks: Mapping[int, str] = {}
    length: int = 0


def wanted(services: Iterable[NetworkService], peers: Iterable[NetworkPeer], node_id: str = "") -> Balance:
    """Return the backends of one network's virtual addresses, as seen by tasks on node `node_id`."""
    result: Balance = {}
    behind: dict[str, tuple[str, ...]] = {}
    near: set[str] = set()
    for service in services:
        if service.balance == Way.BALANCE_SAME_NODE:
            near.add(service.service_id)
        if addresses := virtual_addresses(service):
            behind[service.service_id] = addresses
            result |= dict.fromkeys(addresses, HELD if service.holds_connections else ())
    ready: dict[tuple[str, int], list[str]] = {}
    for peer in chosen(peers, near, node_id):
        if peer.service_id in behind:
            for address in peer.addresses:
                ready.setdefault((peer.service_id, _version(address)), []).append(address.partition("/")[0])
    for service_id, virtuals in behind.items():
        for virtual in virtuals:
            result[virtual] = tuple(sorted(ready.get((service_id, _version(virtual)), ()))) or result[virtual]
    return result


def starting_backends(service: NetworkService, peers: Collection[NetworkPeer]) -> Balance:
    """Return the service's starting tasks that have its name as hostname, unless it has a ready task."""
    if any(peer.ready for peer in peers):
        return {}
    starting = filter(starts_under_service_name, peers)
    addresses = sorted(address.partition("/")[0] for peer in starting for address in peer.addresses)
    return {
        virtual: backends
        for virtual in virtual_addresses(service)
        if (backends := tuple(address for address in addresses if _version(address) == _version(virtual)))
    }


def chosen(peers: Iterable[NetworkPeer], near: Set[str], node_id: str) -> Iterator[NetworkPeer]:
    """Yield the ready peers. For services in `near`, yield only this node's peers if there are any."""
    ready = [peer for peer in peers if peer.ready]
    here = {peer.service_id for peer in ready if peer.node_id == node_id} & near if near else near
    return (peer for peer in ready if peer.service_id not in here or peer.node_id == node_id)


def sticky_addresses(services: Iterable[NetworkService]) -> set[str]:
    """Return the virtual addresses that send each client to one fixed task."""
    these = (service for service in services if service.balance == Way.BALANCE_STICKY)
    return {address for service in these for address in virtual_addresses(service)}


def for_client(client: str, balance: Mapping[str, tuple[str, ...]], sticky: Set[str]) -> Balance:
    """Return `balance` for the task `client`, with a single backend for each sticky address."""
    if not sticky:
        return dict(balance)
    return {
        address: (sticky_tasks.task_of(client, behind),) if behind and address in sticky else behind
        for address, behind in balance.items()
    }


def differing(old: Mapping[str, tuple[str, ...]], new: Mapping[str, tuple[str, ...]]) -> list[str]:
    """The addresses that were added, changed or removed. This runs for every task, so it avoids a loop in Python."""
    return sorted({address for address, _ in old.items() ^ new.items()})


def change(
    old: Mapping[str, tuple[str, ...]], new: Mapping[str, tuple[str, ...]], rows: Rows, random: Random
) -> tuple[list[Command], Rows]:
    """Return the commands of a transaction from `old` to `new`, and the updated `rows`.

    Each task starts its round robin at a random position. Otherwise all first connections would go to the same backend.
    """
    commands: list[Command] = []
    rows = dict(rows)
    for address in differing(old, new):
        if address not in new:
            commands.append(Command(Do.REMOVE, address))
            if rows.pop(address, None) is not None:
                commands.append(Command(Do.REMOVE_ROW, address))
            continue
        if address not in old:
            commands.append(Command(Do.ADD, address))
        if new[address] == HELD:
            commands.append(Command(Do.HOLD, address))
            if rows.pop(address, None) is not None:
                commands.append(Command(Do.REMOVE_ROW, address))
        elif address in rows or len(new[address]) >= _MIN_BACKENDS_FOR_MAP:
            before, rows[address] = rows.get(address), follow(rows.get(address, ()), new[address], random)
            commands += _row_change(address, before, rows[address])
            if before is None or before == _UNKNOWN or len(before) != len(rows[address]):
                commands.append(Command(Do.SET_RULE_FOR_ROW, address, length=len(rows[address])))
        else:
            steps = _rule_change(address, old.get(address, ()), new[address])
            commands += [choices[int(random.random() * len(choices))] for choices in steps]
    return commands, rows


def follow(row: tuple[str, ...], wanted: Iterable[str], random: Random) -> tuple[str, ...]:
    """Return a row of exactly the `wanted` backends, keeping as many as possible at their positions in `row`."""
    these = dict.fromkeys(wanted)
    present = set(row)
    fresh = [one for one in these if one not in present]
    start = random.randrange(len(fresh)) if fresh else 0
    result = [one if one in these else "" for one in row[: len(these)]]
    result += [""] * (len(these) - len(result))
    spare = [one for one in row[len(these) :] if one in these] + fresh[start:] + fresh[:start]
    for place, one in enumerate(result):
        result[place] = one or spare.pop()
    if result and len(result) != len(row):
        # A new length resets the round robin to the first entry, so put a random backend there.
        other = random.randrange(len(result))
        result[0], result[other] = result[other], result[0]
    return tuple(result)


def _row_change(address: str, before: tuple[str, ...] | None, after: tuple[str, ...]) -> Iterator[Command]:
    """Yield the commands that change a virtual address's map from `before` (None: no map) to `after`."""
    if before is None:
        yield Command(Do.ADD_ROW, address)
    elif before == _UNKNOWN:
        yield Command(Do.CLEAR_ROW, address)
    old = () if before is None or before == _UNKNOWN else before
    changed = [place for place, (one, other) in enumerate(zip_longest(old, after)) if one != other]
    if gone := {place: old[place] for place in changed if place < len(old)}:
        yield Command(Do.CLEAR_PLACES, address, gone)
    if put := {place: after[place] for place in changed if place < len(after)}:
        yield Command(Do.FILL_PLACES, address, put)


# Cached, because all tasks of a node make the same change.
@lru_cache(maxsize=1024)
def _rule_change(address: str, before: tuple[str, ...], after: tuple[str, ...]) -> list[list[Command]]:
    """Return the steps that give each backend in `after` a rule. Each step is any one of its commands."""
    fresh = [task for task in after if task not in before]
    if len(before) + len(fresh) != len(after) or not set(before).issubset(after):
        return [[Command(Do.CLEAR_RULES, address)], *_rule_change(address, (), after)]
    return [
        [Command(Do.ADD_RULE, address, {turn: task}, length) for turn in range(length)]
        for length, task in enumerate(fresh, len(before) + 1)
    ]


def only_grows(old: Mapping[str, tuple[str, ...]], new: Mapping[str, tuple[str, ...]]) -> bool:
    """Whether `old` is still correct, and `new` only adds tasks."""
    return old.keys() == new.keys() and all(
        behind == new[address] or (behind and set(behind) <= set(new[address])) for address, behind in old.items()
    )


def without(old: Balance, wanted: Balance) -> Balance | None:
    """Return `old` without the backends that are not in `wanted`. The result can be loaded without a full update.

    Returns None if an address would be left without backends although new ones are wanted. Both changes must then be
    made together.
    """
    rest = dict(old)
    for address in filter(old.__contains__, differing(old, wanted)):
        stay = frozenset(wanted.get(address, ()))
        rest[address] = tuple(filter(stay.__contains__, old[address]))
        if stay and not rest[address]:
            return None
    return rest


def loaded(listing: str) -> tuple[Balance, Rows]:
    """Parse the virtual addresses from a table listing. Each gets dummy backends, so the next update reloads it."""
    found: dict[str, list[str]] = {CHAIN: [], ROW: []}
    for kind, name in re.findall(rf"(?:chain|map) ({CHAIN}|{ROW})([0-9a-f.-]+) ", listing):
        found[kind].append(name.replace("-", ":"))
    return dict.fromkeys(found[CHAIN], _UNKNOWN), dict.fromkeys(found[ROW], _UNKNOWN)


def _version(address: str) -> int:
    return 6 if ":" in address else 4
