"""The nodes' network devices, which macvlan and ipvlan networks name in their `parent` option. Pure.

A parent such as eth0.20 is VLAN 20 on eth0. As in Docker, the node creates that device if it is missing.
"""

from collections.abc import Collection

# A node with more devices than this reports none.
MAX_DEVICES = 200
# Name prefixes of per-container and per-VM devices. They change too often to be reported to the managers.
_SHORT_LIVED = ("veth", "fl-", "cali", "lxc", "tap", "vnet")
_VLANS = range(1, 4095)


def vlan_of(name: str) -> tuple[str, int] | None:
    """(device, VLAN) if the name is that of a VLAN's device, like eth0.20."""
    device, _, number = name.rpartition(".")
    if device and number.isascii() and number.isdigit() and number[0] != "0" and int(number) in _VLANS:
        return device, int(number)
    return None


def reported(names: Collection[str]) -> list[str]:
    """Return the devices that a node reports to the managers."""
    reported = sorted(filter(_is_reported, names))
    return reported if len(reported) <= MAX_DEVICES else []


def has_device(devices: Collection[str], parent: str) -> bool:
    """Whether a node that reported `devices` can have tasks on `parent`. True if the report cannot tell."""
    if not devices or not _is_reported(parent) or parent in devices:
        return True
    vlan = vlan_of(parent)
    return vlan is not None and (vlan[0] in devices or not _is_reported(vlan[0]))


def _is_reported(name: str) -> bool:
    return not name.startswith(_SHORT_LIVED)
