"""Facts about a machine, gathered before anything is changed on it: the parsed output of facts.sh."""

import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from flota.admin.provisioning.ssh import Machine, MachineFailed
from flota.base.wall_time import wall_time
from flota.specs.networks.address_ranges import Range, collapsed, parsed
from flota.specs.networks.node_addresses import node_address


@dataclass(frozen=True)
class Facts:
    """The facts about one machine."""

    hostname: str = ""
    # ID and VERSION_ID of os-release(5): "debian 12".
    system: str = ""
    system_name: str = ""
    # The name of a derivative that has its parent's os-release.
    variant: str = ""
    has_systemd: bool = False
    has_apt: bool = True
    has_memory_controller: bool = True
    # The C library's version, such as (2, 36). Empty if unknown.
    glibc: tuple[int, ...] = ()
    architecture: str = ""
    # Seconds that the machine's clock is ahead of the client's (negative if behind), less the measurement error.
    clock_offset: float = 0.0
    free_bytes: int | None = None
    listening: frozenset[tuple[str, int]] = frozenset()
    interfaces: frozenset[str] = frozenset()
    # The machine's local address of the SSH connection.
    ssh_address: str = ""
    # (interface, address) pairs that other machines may be able to reach. Empty without iproute2.
    addresses: Sequence[tuple[str, str]] = ()
    # The (interface, IP version) of each default route.
    default_routes: frozenset[tuple[str, int]] = frozenset()
    # The address ranges of the machine's interfaces and routes.
    ranges: Sequence[Range] = ()
    # The (host, port) of each manager that the machine can connect to.
    reaches: frozenset[tuple[str, str]] = frozenset()
    # The installed flota package's version, and the digests of the package files stored on the machine.
    installed: str = ""
    kept: frozenset[str] = frozenset()
    # The package is held (`apt-mark hold`).
    is_held: bool = False
    # Fields of `flota info`. `state` is empty if no daemon responds.
    state: str = ""
    error: str = ""
    node_id: str = ""
    is_manager: bool = False
    # The number of nodes, or 0 if the daemon cannot tell.
    swarm_size: int = 0
    # The machine has a swarm member's state files, whether or not a daemon is running.
    has_membership: bool = False
    # The number of standalone containers, running or not.
    containers: int = 0
    has_volumes: bool = False
    # The path of the latest backup that `setup --uninstall` wrote.
    uninstall_backup: str = ""
    # The Compose projects whose newest data flota has, and those whose containers Docker keeps under the guard.
    taken_over: frozenset[str] = frozenset()
    guarded: frozenset[str] = frozenset()


def host_and_port(address: str) -> tuple[str, str]:
    """Split HOST:PORT, removing the brackets of an IPv6 address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), port


async def gather_facts(machine: Machine, managers: Sequence[str] = ()) -> Facts:
    """Run facts.sh on the machine, which also probes the `managers` addresses. Raises MachineFailed."""
    before = wall_time()
    clock = await machine.run("date", "+%s")
    after = wall_time()
    text = await machine.script("facts.sh", *(part for address in managers for part in host_and_port(address)))
    try:
        return replace(parse(text, clock_offset(int(clock), before, after)), ssh_address=machine.address)
    except (ValueError, AttributeError) as error:
        raise MachineFailed(f"its answers cannot be read ({error}): is it a Linux machine?") from None


def clock_offset(theirs: int, before: float, after: float) -> float:
    """Return the smallest clock offset consistent with `theirs` (whole seconds, read between `before` and `after`)."""
    return max(theirs - after, 0.0) + min(theirs + 1 - before, 0.0)


def parse(text: str, offset: float = 0.0) -> Facts:
    """Parse the output of facts.sh. Raises ValueError."""
    values: dict[str, list[str]] = defaultdict(list)
    for line in text.splitlines():
        name, _, value = line.partition(" ")
        values[name].append(value.strip())

    def one(name: str) -> str:
        return "".join(values[name][:1])

    swarm = json.loads(one("swarm") or "{}")
    return Facts(
        hostname=one("hostname"),
        system=one("system"),
        system_name=one("system_name"),
        variant=one("variant"),
        has_apt="apt" not in values["lacks"],
        has_memory_controller="memory" not in values["lacks"],
        glibc=tuple(int(part) for part in one("glibc").split(".") if part.isdecimal()),
        has_systemd=bool(one("systemd")),
        architecture=one("architecture"),
        clock_offset=offset,
        free_bytes=min((int(free) << 10 for free in values["free"]), default=None),
        listening=frozenset((line[:3], int(line[4:], 16)) for line in values["listens"]),
        interfaces=frozenset(values["interface"]),
        addresses=[(name, address) for name, address in map(str.split, values["address"]) if node_address(address)],
        default_routes=frozenset((name, int(version)) for version, name in map(str.split, values["default_route"])),
        ranges=collapsed(parsed(values["range"])),
        reaches=frozenset(line.partition(" ")[::2] for line in values["reaches"]),
        installed=one("installed"),
        kept=frozenset(values["kept"]),
        is_held=one("selection") == "hold",
        state=swarm.get("LocalNodeState", ""),
        error=swarm.get("Error", ""),
        node_id=swarm.get("NodeID", ""),
        is_manager=bool(swarm.get("ControlAvailable")),
        swarm_size=swarm.get("Nodes", 0),
        has_membership=bool(one("member")),
        containers=len(values["container"]),
        has_volumes=bool(values["volume"]),
        uninstall_backup=one("uninstall_backup"),
        taken_over=frozenset(values["taken_over"]),
        guarded=frozenset(filter(None, values["guarded"])),
    )
