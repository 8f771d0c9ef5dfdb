"""A task's namespace: interfaces, addresses, routes. `plan` is pure; `build` applies the plan.

Each attached task has a record in RUN/overlay/TASK: a Task message with only the fields needed for DNS, networks and
ports. A restarted worker uses the record to serve the task before it has reached a manager. RUN/overlay/.held lists the
networks that the node keeps without a task.

Blocking: `build`, `rewire`, `widen`, `reopen` and `demolish` run on the overlay's kernel thread.
"""

import errno
import os
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

from flota.base.files import path_checks, small_files
from flota.base.files.descriptors import Closing
from flota.base.files.format_versions import message_bytes, parse_message
from flota.overlay.addresses import interface, task_namespace, version_of
from flota.overlay.desired.proxy_protocol import proxied
from flota.overlay.desired.underlay import Underlay, gateways, network_mtu, other_subnets, versions
from flota.overlay.dns.sockets import Sockets, open_sockets
from flota.overlay.errors import BadAddress, KernelRefused, UnknownNetwork
from flota.overlay.kernel import namespaces, netlink
from flota.overlay.kernel.announcements import announce
from flota.overlay.kernel.links import address_on, default_route, link_up, prefix_route, way_back, way_back_rule
from flota.overlay.kernel.spare_namespaces import SpareNamespaces, equip
from flota.overlay.tasks import lan
from flota.overlay.tasks.lan import Lan, lan_of
from flota.overlay.vxlan.renumbering import follow_in_task
from flota.overlay.vxlan.segment import Segment
from flota.specs.networks.mac_addresses import mac_of
from flota.specs.networks.network_options import keeps_apart
from flota.specs.networks.network_policy import has_net_admin
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import PortConfig

_HELD = ".held"


@dataclass(frozen=True)
class InterfacePlan:
    """One interface of a task.

    `gateways` is set only if the task's default routes use this network. `others` lists (subnet, source address) for
    the network's other subnets.
    """

    network_id: str
    name: str
    mac: str
    mtu: int
    addresses: tuple[str, ...]
    gateways: tuple[str, ...]
    others: tuple[tuple[str, str], ...] = ()
    # Whether the task is isolated from the other tasks on the network. It can still reach outside addresses.
    apart: bool = False
    # Set for a macvlan or ipvlan interface on the LAN, which has no Segment.
    lan: Lan | None = None
    # Whether the task may forward packets of other hosts (firewall/source_guard.py).
    is_router: bool = False


def plan(task: Task, networks: Mapping[str, Network], underlay: Underlay) -> tuple[InterfacePlan, ...]:
    """Plan the interfaces eth0, eth1, … in the order of the task's networks. Raises UnknownNetwork, BadAddress.

    The ingress network gets the default routes, because replies to clients of a published port must leave the way the
    connection came in. Without an ingress network, the first non-internal network gets them.
    """
    plans: list[InterfacePlan] = []
    ingress = (one for one in task.networks if one.network_id in networks and networks[one.network_id].spec.ingress)
    taken = {
        version
        for one in ingress
        for version in map(version_of, one.addresses)
        if version in versions(networks[one.network_id], underlay)
    }
    routed: set[int] = set()
    for number, attachment in enumerate(task.networks):
        network = networks.get(attachment.network_id)
        if network is None:
            raise UnknownNetwork(attachment.network_id)
        if not attachment.addresses:
            raise BadAddress(f"task.networks[{number}].addresses", "", "what the allocator gave: one or more addresses")
        if any(other.network_id == network.id for other in plans):
            raise BadAddress(f"task.networks[{number}].network_id", network.id, "a network the task is not on already")
        here = versions(network, underlay)
        given = [interface(f"task.networks[{number}].addresses", address) for address in attachment.addresses]
        addresses = [address for address in given if address.version in here]
        ways_out: list[str] = []
        if not network.spec.internal:
            routes = {address.version for address in addresses} - (set() if network.spec.ingress else routed | taken)
            found = {gateway.version: str(gateway.ip) for gateway in reversed(gateways(network))}
            ways_out = [found[version] for version in sorted(routes & found.keys())]
            routed |= routes
        plans.append(
            InterfacePlan(
                network_id=network.id,
                name=f"eth{number}",
                mac=mac_of(str(addresses[0])),
                mtu=network_mtu(network, underlay),
                addresses=tuple(map(str, addresses)),
                gateways=tuple(ways_out),
                others=tuple(other_subnets(network, addresses)),
                apart=keeps_apart(network.spec),
                lan=lan_of(network),
                is_router=has_net_admin(task.spec.container),
            )
        )
    return tuple(plans)


def reached_from_outside(plans: Sequence[InterfacePlan]) -> frozenset[int]:
    """Return the IP versions for which published ports can reach the task: those with a default route for replies.

    LAN interfaces do not count, because no macvlan or ipvlan mode lets a node and its own task reach each other.
    """
    return frozenset(version_of(gateway) for one in plans if one.lan is None for gateway in one.gateways)


def has_uplink(plans: Sequence[InterfacePlan]) -> bool:
    """Whether any of the task's interfaces has a default route."""
    return any(one.gateways for one in plans)


def build(
    task_id: str,
    plans: Sequence[InterfacePlan],
    segments: Mapping[str, Segment],
    run_directory: Path,
    underlay: Underlay,
    spares: SpareNamespaces,
) -> Sockets:
    """Create the task's namespace and interfaces, and return its DNS server's sockets. Rolls back on failure."""
    path = task_namespace(run_directory, task_id)
    users = run_directory / namespaces.USERS
    task_segments = [segments[one.network_id] for one in plans if one.lan is None]
    in_lan = any(one.lan is not None for one in plans)

    def clear() -> None:
        if in_lan:
            lan.unplug(path, underlay.home)
        demolish(task_id, task_segments, run_directory, wait=True)

    def attempt() -> Sockets:
        try:
            if path_checks.exists(users):
                # Spare namespaces cannot be used here, because they belong to the node's own user namespace.
                with namespaces.created(path, underlay.home, users):
                    equip()
                    return _fill(task_id, plans, segments, underlay)
            with spares.taken() as spare, namespaces.created(path, underlay.home, made=spare):
                if spare is None:
                    equip()
                return _fill(task_id, plans, segments, underlay)
        except BaseException:
            clear()
            raise

    # A crash or a recent detach may have left interfaces behind. On a LAN they could answer for the same address, so
    # remove them first. On other networks they only cause a name conflict, which the retry handles.
    if in_lan:
        clear()
    try:
        return attempt()
    except (FileExistsError, KernelRefused) as error:
        if error.errno != errno.EEXIST:
            raise
    return attempt()


def _fill(task_id: str, plans: Sequence[InterfacePlan], segments: Mapping[str, Segment], underlay: Underlay) -> Sockets:
    """Create a task's interfaces and return its DNS server's sockets. Call it inside the task's namespace."""
    with_ipv6 = any(":" in address for one in plans for address in one.addresses)
    # `default` applies only to interfaces that are created later, so lo keeps its ::1.
    namespaces.set_sysctl("ipv6.conf.default.disable_ipv6", "0" if with_ipv6 else "1")
    with netlink.RouteSocket() as routes:
        _plug(task_id, plans, segments, underlay)
        for one in plans:
            _configure(routes, one)
        _add_lan_return_routes(routes, plans)
    namespaces.wait_for_routes(address for one in plans for address in one.addresses)
    return open_sockets(has_uplink=has_uplink(plans))


def rewire(
    task_id: str,
    plans: Sequence[InterfacePlan],
    new: Container[str],
    segments: Mapping[str, Segment],
    run_directory: Path,
    underlay: Underlay,
) -> None:
    """Add interfaces for the networks in `new` to an existing namespace, and set its default routes from `plans`.

    The task keeps running. Existing interfaces keep their names, and a new interface gets the first free name.
    """
    added = [one for one in plans if one.network_id in new]
    for one in added:
        # Leftovers of an attempt before a crash would conflict.
        if one.lan is None:
            segments[one.network_id].unplug(task_id, wait=True)
        else:
            lan.unplug(task_namespace(run_directory, task_id), underlay.home, one.addresses)
    with namespaces.entered(task_namespace(run_directory, task_id), underlay.home):
        if any(":" in address for one in added for address in one.addresses):
            namespaces.set_sysctl("ipv6.conf.default.disable_ipv6", "0")
        with netlink.RouteSocket() as routes:
            for one in added:
                links = routes.links()
                named = replace(one, name=next(f"eth{n}" for n in count() if f"eth{n}" not in links), gateways=())
                _plug(task_id, [named], segments, underlay)
                _configure(routes, named)
            _set_default_routes(routes, plans)
            _add_lan_return_routes(routes, plans)
        namespaces.wait_for_routes(address for one in added for address in one.addresses)


def widen(task: Task, network: Network, run_directory: Path, underlay: Underlay) -> None:
    """Update the task's routes to match a network's current subnets. Raises KernelRefused, OSError."""
    given = [address for one in task.networks if one.network_id == network.id for address in one.addresses]
    addresses = [interface("task.networks.addresses", address) for address in given]
    with namespaces.entered(task_namespace(run_directory, task.id), underlay.home), netlink.RouteSocket() as routes:
        follow_in_task(routes, network, addresses)


def reopen(task_id: str, run_directory: Path, underlay: Underlay) -> Sockets:
    """Open the DNS sockets in a namespace that a previous worker created."""
    with namespaces.entered(task_namespace(run_directory, task_id), underlay.home):
        return open_sockets(has_uplink=namespaces.has_default_route())


def demolish(task_id: str, segments: Sequence[Segment], run_directory: Path, *, wait: bool = False) -> None:
    """Detach the task from its networks and release its namespace. Idempotent.

    With `wait`, blocks until the interfaces are gone.
    """
    for segment in segments:
        segment.unplug(task_id, wait=wait)
    namespaces.forget(task_namespace(run_directory, task_id))


def memory(task: Task, ports: Iterable[PortConfig]) -> Task:
    """Return the record to store for a task.

    The record's `endpoint.ports` are the host-mode `ports` on this node. Its `endpoint.spec.ports` are the ports that
    use the PROXY protocol.
    """
    kept = Task(
        id=task.id, service_id=task.service_id, slot=task.slot, networks=task.networks, allow_from=task.allow_from
    )
    kept.service_annotations.name = task.service_annotations.name
    kept.spec.container.dns.CopyFrom(task.spec.container.dns)
    kept.in_quorum = task.in_quorum
    kept.obeys_firewall = task.obeys_firewall
    note_net_admin(kept, task)
    kept.endpoint.ports.extend(ports)
    kept.endpoint.spec.ports.extend(proxied(task.endpoint))
    return kept


def note_net_admin(kept: Task, task: Task) -> None:
    """Store in the record `kept` whether the task has NET_ADMIN."""
    kept.spec.container.capability_add[:] = ["CAP_NET_ADMIN"] if has_net_admin(task.spec.container) else []


def remember(kept: Task, run_directory: Path) -> None:
    """Write a task's record atomically, for `recall`."""
    _write(_record(run_directory, kept.id), message_bytes(kept))


def remember_held(network_ids: Iterable[str], run_directory: Path) -> None:
    """Store the IDs of the networks that this node keeps without a task."""
    held = sorted(network_ids)
    if held:
        _write(_record(run_directory, _HELD), "\n".join(held).encode())
    else:
        _record(run_directory, _HELD).unlink(missing_ok=True)


def recall_held(run_directory: Path) -> set[str]:
    file = _record(run_directory, _HELD)
    return set(file.read_text().split()) if path_checks.exists(file) else set()


def recall(run_directory: Path) -> dict[str, Task]:
    """Return the stored records of tasks whose namespace still exists, by task ID. Raises Unreadable."""
    directory = run_directory / "overlay"
    found = {}
    for file in sorted(directory.iterdir()) if path_checks.is_dir(directory) else []:
        if "." not in file.name and namespaces.is_mounted(task_namespace(run_directory, file.name)):
            found[file.name] = parse_message(file.read_bytes(), Task, file)
    return found


def forget(task_id: str, run_directory: Path) -> None:
    """Delete a task's record."""
    _record(run_directory, task_id).unlink(missing_ok=True)


def leftovers(run_directory: Path) -> tuple[set[str], set[str]]:
    """Return the IDs (tasks, networks) that have a namespace under RUN/netns or a record under RUN/overlay."""
    tasks: set[str] = set()
    networks: set[str] = set()
    directory = run_directory / "netns"
    for name in os.listdir(directory) if path_checks.is_dir(directory) else []:
        if name.startswith("net-"):
            networks.add(name.removeprefix("net-"))
        else:
            tasks.add(name)
    directory = run_directory / "overlay"
    for name in os.listdir(directory) if path_checks.is_dir(directory) else []:
        if not name.startswith("."):
            tasks.add(name.partition(".")[0])
    return tasks, networks


def _plug(task_id: str, plans: Sequence[InterfacePlan], segments: Mapping[str, Segment], underlay: Underlay) -> None:
    with Closing(namespaces.current()) as here:
        for one in plans:
            if one.lan is not None:
                lan.plug(one.lan, one.name, one.mac, here, underlay.home)
            else:
                segments[one.network_id].plug(task_id, one.name, one.mac, one.mtu, here, apart=one.apart)
                segments[one.network_id].bind(task_id, one.addresses, here, is_router=one.is_router)


def _configure(routes: netlink.RouteSocket, one: InterfacePlan) -> None:
    index = routes.link(one.name) or 0
    messages = [link_up(index, one.name)]
    messages += [address_on(index, address, one.name) for address in one.addresses]
    messages += [prefix_route(index, subnet, source) for subnet, source in one.others]
    messages += [default_route(index, gateway) for gateway in one.gateways]
    routes.send(messages)
    if one.lan is not None:
        # Switches may still associate the MAC with the node that had the address before.
        for address in one.addresses:
            announce(address, one.name)


def _set_default_routes(routes: netlink.RouteSocket, plans: Sequence[InterfacePlan]) -> None:
    """Set the default routes. Finds interfaces by address, because their names depend on the task's history."""
    holders = routes.holders()
    ways = [
        (holders.get(address.partition("/")[0]), gateway)
        for one in plans
        for gateway in one.gateways
        for address in one.addresses
        if version_of(address.partition("/")[0]) == version_of(gateway)
    ]
    routes.send(default_route(index, gateway) for index, gateway in ways if index is not None)


def _add_lan_return_routes(routes: netlink.RouteSocket, plans: Sequence[InterfacePlan]) -> None:
    """Route replies to LAN clients of a published port back through the gateway, instead of directly over the LAN."""
    in_lan = [one for one in plans if one.lan is not None]
    subnets = {interface("address", address).network for one in in_lan for address in one.addresses}
    subnets |= {interface("subnet", subnet).network for one in in_lan for subnet, _ in one.others}
    if not subnets:
        return
    holders = routes.holders()
    for one in plans:
        for address in (interface("address", address) for address in one.addresses if one.lan is None):
            index = holders.get(str(address.ip))
            gateway = next((each for each in one.gateways if version_of(each) == address.version), "")
            ways = [str(subnet) for subnet in subnets if subnet.version == address.version]
            if index is not None and gateway and ways:
                routes.send([way_back_rule(str(address.ip)), *(way_back(index, way, gateway) for way in ways)])


def _record(run_directory: Path, task_id: str) -> Path:
    return run_directory.joinpath("overlay", task_id)


def _write(file: Path, content: bytes) -> None:
    try:
        small_files.replace(file, content)
    except FileNotFoundError:
        file.parent.mkdir(parents=True, exist_ok=True)
        small_files.replace(file, content)
