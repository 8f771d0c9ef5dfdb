"""Preflight checks: whether a machine can become a node, judged by its facts. Pure.

Each function yields messages with a cause and a remedy. An obstacle stops the command; a warning does not.
"""

from collections.abc import Iterator, Sequence

from flota.admin.packaging.interpreter import OLDEST_GLIBC
from flota.admin.packaging.libraries import PROCESSORS
from flota.admin.provisioning.addresses import shared_versions
from flota.admin.provisioning.facts import Facts, host_and_port
from flota.specs.limits import CGROUP_REMEDY
from flota.specs.networks.node_addresses import node_address
from flota.specs.networks.node_ports import MANAGER_PORT
from flota.specs.networks.own_ports import OWN_PORTS, WORKER_METRICS
from flota.specs.syntax.units import format_size
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState

# The systems on which the tests install the package.
_TRIED_SYSTEMS = ("debian 12", "debian 13")
_MIN_FREE_BYTES = 1 << 30
# Seconds.
_MAX_CLOCK_OFFSET, _NOTABLE_CLOCK_OFFSET = 60.0, 2.0


def membership_obstacles(facts: Facts, nodes: Sequence[Node]) -> Iterator[str]:
    """Yield the obstacles caused by a machine's current or former swarm. `nodes` are the target swarm's nodes."""
    if not facts.state and facts.has_membership:
        yield "it is a node of a swarm, but its daemon does not answer: start it there (systemctl start flota)"
    elif facts.state in ("error", "locked", "pending"):
        yield f"it is in a swarm, in the state {facts.state}: {facts.error or 'see flota info there'}"
    elif facts.node_id and all(node.id != facts.node_id for node in nodes):
        yield (
            "it is a node of another swarm than this command's (flota context ls): to take it out of that one, drain "
            "it and run flota swarm leave there"
        )


def init_obstacles(machines: Sequence[Facts], nodes: Sequence[Node]) -> Iterator[str]:
    """Check --init on a machine that is already a manager.

    New machines may join its swarm only if an earlier run of this command could have created that swarm.
    """
    named = {facts.node_id for facts in machines}
    if "" in named and (others := sorted(node.description.hostname for node in nodes if node.id not in named)):
        yield (
            f"it is a manager of a swarm already, with {', '.join(others[:3])}{', …' if others[3:] else ''}: to add "
            "machines to that swarm, leave out --init"
        )


def installation_obstacles(facts: Facts) -> Iterator[str]:
    """Yield the obstacles to installing the package on the machine."""
    if not facts.has_apt:
        yield f"it runs {facts.system_name or 'a system'} without apt: Debian, Ubuntu or a derivative is needed"
        return
    if facts.glibc and facts.glibc < OLDEST_GLIBC:
        yield f"it runs {facts.system_name or 'an old system'}: Debian 12, Ubuntu 24.04 or a later release is needed"
    if not facts.has_systemd:
        yield "it does not run systemd, which the package needs"
    if facts.architecture not in PROCESSORS:
        yield f"its architecture is {facts.architecture}: {' or '.join(PROCESSORS)} is needed"
    if facts.free_bytes is not None and facts.free_bytes < _MIN_FREE_BYTES:
        yield f"its disk has {format_size(facts.free_bytes)} free: {format_size(_MIN_FREE_BYTES)} are needed"


def joining_obstacles(facts: Facts, is_manager: bool, managers: Sequence[str]) -> Iterator[str]:
    """Yield the obstacles to joining a swarm whose managers have these addresses."""
    if abs(facts.clock_offset) > _MAX_CLOCK_OFFSET:
        yield f"{_clock(facts)}, and certificates need the right time: set the wrong one (timedatectl set-ntp true)"
    if is_manager and ("tcp", MANAGER_PORT) in facts.listening:
        yield f"TCP port {MANAGER_PORT}, which a manager needs, is taken: is it in a Docker swarm? (ss -ltnp)"
    if missed := blocked_managers(facts, is_manager, managers):
        yield cannot_connect(missed)
    elif foreign := [
        one for one in _unreachable_required_managers(facts, is_manager, managers) if _lacks_version(facts, one)
    ]:
        version = 6 if foreign[0].startswith("[") else 4
        yield f"it has no IPv{version} address, and the swarm uses IPv{version} (manager {foreign[0]}): give it one"


def cannot_connect(managers: Sequence[str]) -> str:
    """Return the obstacle of a machine that does not reach these managers."""
    return (
        f"it cannot connect to the manager at {', '.join(managers)}: open that TCP port in the firewall; if the "
        "address is outdated or private to another network (docs/reference/clouds.md), change it on the manager: "
        "flota swarm join --advertise-addr ADDRESS ADDRESS"
    )


def blocked_managers(facts: Facts, is_manager: bool, managers: Sequence[str]) -> list[str]:
    """The managers that the machine needs but cannot reach, although it supports their IP version."""
    return [
        one for one in _unreachable_required_managers(facts, is_manager, managers) if not _lacks_version(facts, one)
    ]


def _unreachable_required_managers(facts: Facts, is_manager: bool, managers: Sequence[str]) -> list[str]:
    """Return the required managers that the machine cannot reach. A worker needs any one; a manager needs all."""
    missed = _unreached(facts, managers)
    return missed if is_manager or len(missed) == len(managers) else []


def _lacks_version(facts: Facts, manager: str) -> bool:
    address = node_address(host_and_port(manager)[0])
    return bool(address) and (6 if ":" in address else 4) not in shared_versions([facts])


def version_obstacles(facts: Facts, others: Sequence[tuple[str, Facts]]) -> Iterator[str]:
    """Check that the machines of a new swarm share an IP version. `others` is as for `name_obstacles`."""
    for destination, other in others:
        if not shared_versions([facts, other]):
            [own], [theirs] = shared_versions([facts]), shared_versions([other])
            yield f"it has only IPv{own}, and {destination} only IPv{theirs}: all nodes need the same IP version"
            return


def warnings(facts: Facts, is_manager: bool, managers: Sequence[str]) -> Iterator[str]:
    """Yield the problems of a joining machine that do not prevent the join."""
    if facts.variant or facts.system not in _TRIED_SYSTEMS:
        name = facts.variant or facts.system_name or "its system"
        yield f"flota is untried on {name}, but the machine has what a node needs"
    if not facts.has_memory_controller:
        yield f"memory limits are ignored without the cgroup controller for memory: {CGROUP_REMEDY}"
    if _NOTABLE_CLOCK_OFFSET < abs(facts.clock_offset) <= _MAX_CLOCK_OFFSET:
        yield f"{_clock(facts)} (timedatectl set-ntp true)"
    yield from _taken_ports(facts, is_manager)
    if missed := _unreached(facts, managers):
        yield f"it cannot connect to the manager at {', '.join(missed)}"


def _taken_ports(facts: Facts, is_manager: bool) -> Iterator[str]:
    for own in OWN_PORTS:
        # A running daemon's worker has its metrics port even outside a swarm.
        if (own.is_for_managers and not is_manager) or (own is WORKER_METRICS and facts.state):
            continue
        for port in own.numbers:
            if (own.protocol, port) in facts.listening:
                yield f"{own.protocol.upper()} port {port} is taken: {own.if_taken}"


def name_obstacles(facts: Facts, others: Sequence[tuple[str, Facts]], nodes: Sequence[Node]) -> Iterator[str]:
    """Check that the hostname is unique. `others` has the destination and facts of each earlier machine argument."""
    rename = "give it a name of its own (hostnamectl set-hostname NAME)"
    for destination, other in others:
        if other.hostname == facts.hostname:
            yield f"its hostname {facts.hostname} is also that of {destination}: if it is another machine, {rename}"
    # A down node may be this machine's previous identity. `swarm join` detects and reports that.
    names = {node.description.hostname for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN}
    if not facts.node_id and facts.hostname in names:
        yield f"the swarm has a node {facts.hostname} already: {rename}, or remove that node (flota node rm)"


def _unreached(facts: Facts, managers: Sequence[str]) -> list[str]:
    return [address for address in managers if host_and_port(address) not in facts.reaches]


def _clock(facts: Facts) -> str:
    direction = "ahead of" if facts.clock_offset > 0 else "behind"
    return f"its clock is {abs(facts.clock_offset):.0f} s {direction} this computer's"
