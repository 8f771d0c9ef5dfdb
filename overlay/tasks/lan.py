"""macvlan and ipvlan networks, whose tasks have their own addresses on the LAN of a node's device.

On a node, such a network consists only of its tasks' interfaces, plus a VLAN device if the node had none. The LAN
itself connects the tasks to other nodes and to the outside. Blocking: call it on the overlay's kernel thread.
"""

import errno
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import structlog

from flota.base.files import path_checks
from flota.overlay.errors import KernelRefused, NoSuchDevice
from flota.overlay.kernel import namespaces
from flota.overlay.kernel.links import kind, link_down, link_name, link_removal, new_link
from flota.overlay.kernel.netlink import RouteSocket
from flota.specs.networks.network_devices import vlan_of
from flota.specs.networks.network_options import (
    IPVLAN,
    IPVLAN_FLAG_OPTION,
    IPVLAN_FLAGS,
    IPVLAN_MODES,
    MACVLAN_MODE_OPTION,
    MACVLAN_MODES,
    MTU_OPTION,
    PARENT_OPTION,
    is_in_lan,
)
from flota.v1.objects_pb2 import Network

_log = structlog.get_logger("overlay")

# The device group (`ip link show group 987258`) of devices that flota created. Other devices are left alone.
_OURS = 0xF107A


@dataclass(frozen=True)
class Lan:
    """The settings of a macvlan or ipvlan network: the node's parent device, and the type of the tasks' interfaces."""

    network: str
    parent: str
    driver: str
    # The driver's netlink attributes, which control how tasks on one node reach each other.
    options: tuple[tuple[str, int], ...]
    # In bytes; 0 means the parent device's MTU.
    mtu: int


def lan_of(network: Network) -> Lan | None:
    """Return a macvlan or ipvlan network's settings, or None for other drivers."""
    if not is_in_lan(network.spec):
        return None
    driver, options = network.spec.driver.name, network.spec.driver.options
    if driver == IPVLAN:
        flag = IPVLAN_FLAGS[options.get(IPVLAN_FLAG_OPTION, "bridge")]
        data: tuple[tuple[str, int], ...] = (("IFLA_IPVLAN_MODE", IPVLAN_MODES["l2"]), ("IFLA_IPVLAN_FLAGS", flag))
    else:
        data = (("IFLA_MACVLAN_MODE", MACVLAN_MODES[options.get(MACVLAN_MODE_OPTION, "bridge")]),)
    return Lan(network.spec.annotations.name, options[PARENT_OPTION], driver, data, int(options.get(MTU_OPTION, "0")))


def plug(lan: Lan, name: str, mac: str, namespace: int, home: int) -> None:
    """Create the interface `name`, still down, in the calling thread's namespace, whose descriptor is `namespace`.

    `home` is the node's namespace. Raises NoSuchDevice, KernelRefused.
    """
    # Use a temporary name, because older kernels (6.1) refuse a name that also exists on the node.
    first_name = f"fl-{name}"
    namespaces.enter(home)
    try:
        with RouteSocket() as node:
            attributes: list[Any] = [
                ("IFLA_IFNAME", first_name),
                ("IFLA_LINK", _parent(node, lan)),
                ("IFLA_NET_NS_FD", namespace),
                kind(lan.driver, list(lan.options)),
            ]
            if lan.driver != IPVLAN:
                # ipvlan interfaces use their parent's MAC instead.
                attributes.append(("IFLA_ADDRESS", mac))
            if lan.mtu:
                attributes.append(("IFLA_MTU", lan.mtu))
            node.send([new_link(f"interface of network {lan.network} on {lan.parent}", attributes, up=False)])
    finally:
        namespaces.enter(namespace)
    with RouteSocket() as routes:
        routes.send([link_name(routes.link(first_name) or 0, name)])


def _parent(node: RouteSocket, lan: Lan) -> int:
    """Return the parent device's index. Creates a missing VLAN device."""
    links = node.links()
    vlan = vlan_of(lan.parent)
    if lan.parent not in links and vlan is not None and vlan[0] in links:
        attributes = [
            ("IFLA_IFNAME", lan.parent),
            ("IFLA_LINK", links[vlan[0]]),
            ("IFLA_GROUP", _OURS),
            kind("vlan", [("IFLA_VLAN_ID", vlan[1])]),
        ]
        node.send([new_link(f"device {lan.parent} of network {lan.network}", attributes)])
        links = node.links()
    if lan.parent not in links:
        raise NoSuchDevice(lan.parent, lan.network)
    return links[lan.parent]


def unplug(namespace: Path, home: int, addresses: Iterable[str] | None = None) -> None:
    """Remove the task's interfaces that have one of these addresses (with prefix length), or all if None.

    The kernel would remove them with the namespace, but too late: no two interfaces may share a MAC or an address.
    """
    if not namespaces.is_mounted(namespace):
        return
    with namespaces.entered(namespace, home), RouteSocket() as routes:
        names = {index: name for name, index in routes.links().items() if name != "lo"}
        if addresses is not None:
            holders = routes.holders()
            ours = {holders.get(address.partition("/")[0]) for address in addresses}
            names = {index: name for index, name in names.items() if index in ours}
        # Set the links down first, which is fast and frees the MAC even if the removal fails.
        routes.send(link_down(name) for name in names.values())
        routes.send(link_removal(name) for name in names.values())


class VlanDevices:
    """The VLAN devices that flota created. Each stays as long as a network with local tasks uses it.

    RUN/overlay/.vlans records those networks for the next worker.
    """

    def __init__(self, run_directory: Path) -> None:
        self._file = run_directory / "overlay" / ".vlans"
        # Network → parent.
        self._parents: dict[str, str] = {}
        if path_checks.exists(self._file):
            self._parents = dict(line.split(" ", 1) for line in self._file.read_text().splitlines())

    def use(self, network_id: str, lan: Lan) -> None:
        """Record that a task has joined the network. Raises OSError."""
        if vlan_of(lan.parent) is not None and network_id not in self._parents:
            self._parents[network_id] = lan.parent
            self._write()

    def release(self, in_use: Collection[str]) -> None:
        """Remove the VLAN devices that no network in `in_use` needs. Raises OSError."""
        gone = self._parents.keys() - set(in_use)
        if not gone:
            return
        parents = {self._parents.pop(network_id) for network_id in gone}
        for parent in parents - set(self._parents.values()):
            _remove_ours(parent)
        self._write()

    def _write(self) -> None:
        if not self._parents:
            self._file.unlink(missing_ok=True)
            return
        self._file.parent.mkdir(parents=True, exist_ok=True)
        scratch = self._file.with_suffix(".new")
        scratch.write_text("".join(f"{network_id} {parent}\n" for network_id, parent in self._parents.items()))
        scratch.replace(self._file)


def _remove_ours(name: str) -> None:
    try:
        with RouteSocket() as node:
            if (device := node.interfaces().get(name)) is not None and device.group == _OURS:
                node.send([link_removal(name)])
    except KernelRefused as error:
        if error.errno != errno.ENODEV:
            _log.warning("cannot remove a VLAN device", device=name, reason=str(error))
