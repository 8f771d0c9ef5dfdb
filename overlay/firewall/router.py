"""IP forwarding of the node, limited to flota's networks.

Networks need `ip_forward` and IPv6's `forwarding`. If forwarding was off, enabling it must not turn a machine with two
networks into a router. While forwarding is on because of flota, a table therefore drops packets between the machine's
own interfaces. Interfaces that other programs create later (docker0, virbr0, a VPN's) are exempt, because those
programs want forwarding.

RUN/forwarding records what flota enabled, for the next worker. Blocking: call it on the overlay's kernel thread.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from flota.overlay.addresses import UPLINK_PREFIX
from flota.overlay.firewall import rules as firewall
from flota.overlay.kernel import libnftables, namespaces
from flota.overlay.kernel.netlink import Interface, RouteSocket

_SETTINGS = {4: "ipv4.ip_forward", 6: "ipv6.conf.all.forwarding"}
_RUNNING = 0x40  # IFF_RUNNING
_INTERFACES = Path("/sys/class/net")
_OWN_KINDS = re.compile(r"^DEVTYPE=(vlan|bond|wlan)$", re.MULTILINE)


class Router:
    """Enables IP forwarding, and blocks it between the machine's own interfaces. Owned by NodeNamespace."""

    def __init__(self, run_directory: Path) -> None:
        self._file = run_directory / "forwarding"
        # IP versions that are forwarded because of flota, and the interfaces between which packets are dropped.
        self._versions: set[int] = set()
        self._outside: set[str] = set()
        # The interfaces that existed when flota enabled forwarding.
        self._before: set[str] = set()
        self._wanted: set[int] = set()
        # The interfaces that `repair` has already checked.
        self._checked: set[str] = set()
        with suppress(FileNotFoundError, ValueError):
            kept = json.loads(self._file.read_text())
            self._versions, self._outside, self._before = (set(kept[key]) for key in ("versions", "outside", "before"))

    def forward(self, version: int) -> None:
        """Turn on forwarding for an IP version. Raises KernelRefused."""
        self._wanted.add(version)
        if namespaces.sysctl(_SETTINGS[version]) != "0":
            return
        links = _links()
        if not self._versions:
            self._before = set(links)
        self._versions.add(version)
        # These interfaces connect the machine to its own networks.
        self._outside |= {name for name, link in links.items() if link.flags & _RUNNING or _is_own_interface(name)}
        self._load_gate()
        if version == 6:
            namespaces.keep_router_advertisements()
        namespaces.set_sysctl(_SETTINGS[version], "1")

    def repair(self, links: Mapping[str, Interface]) -> None:
        """Re-enable forwarding if another program disabled it. Raises KernelRefused.

        Also adds new physical, VLAN and bond interfaces to those between which packets are dropped.
        """
        for version in self._wanted:
            self.forward(version)
        new = links.keys() - self._checked
        self._checked = set(links)
        own = set(filter(_is_own_interface, new)) - self._outside
        if self._versions and own:
            self._outside |= own
            self._load_gate()

    def repair_rules(self) -> None:
        """Reload the table that limits forwarding, if it is missing."""
        if self._versions and firewall.GATE not in libnftables.load("list tables inet"):
            self._load_gate()

    def end(self) -> None:
        """Restore the previous forwarding settings, unless other programs now rely on forwarding."""
        self._wanted.clear()
        if not self._versions or _links().keys() - self._outside - self._before:
            return
        for version in self._versions:
            namespaces.set_sysctl(_SETTINGS[version], "0")
        libnftables.load(firewall.remove_table(firewall.GATE))
        for known in (self._versions, self._outside, self._before):
            known.clear()
        self._file.unlink(missing_ok=True)

    def _load_gate(self) -> None:
        self._file.parent.mkdir(parents=True, exist_ok=True)
        kept: dict[str, set[Any]] = {"versions": self._versions, "outside": self._outside, "before": self._before}
        self._file.write_text(json.dumps({key: sorted(value) for key, value in kept.items()}))
        libnftables.load(firewall.gate_rules(self._versions, self._outside))


def _links() -> dict[str, Interface]:
    """Return the node's interfaces, except lo and the networks' uplinks."""
    with RouteSocket() as routes:
        links = routes.interfaces()
    return {name: link for name, link in links.items() if name != "lo" and not name.startswith(UPLINK_PREFIX)}


def _is_own_interface(name: str) -> bool:
    """Whether an interface is a physical device, a VLAN or a bond."""
    interface = _INTERFACES / name
    try:
        return (interface / "device").exists() or bool(_OWN_KINDS.search((interface / "uevent").read_text()))
    except OSError:
        return False
