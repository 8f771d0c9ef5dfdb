"""The nodes' network devices, to which networks in the LAN refer by name (their option `parent`). Pure.

A parent like eth0.20 is VLAN 20 on eth0: its node makes the device where it is missing, as Docker does.
"""

from collections.abc import Collection

# A node with more says nothing of them.
MAX_DEVICES = 200
# Of single containers and virtual machines, flota's and others': they come and go too often to tell managers of them.
_SHORT_LIVED = ("veth", "fl-", "cali", "lxc", "tap", "vnet")
_VLANS = range(1, 4095)


def vlan_of(name: str) -> tuple[str, int] | None:
    """(device, VLAN) if the name is that of a VLAN's device, like eth0.20."""
    device, _, number = name.rpartition(".")
    if device and number.isascii() and number.isdigit() and number[0] != "0" and int(number) in _VLANS:
        return device, int(number)
    return None


def reported(names: Collection[str]) -> list[str]:
    """The devices that a node tells managers of."""
    told = sorted(filter(_is_reported, names))
    return told if len(told) <= MAX_DEVICES else []


def has_device(devices: Collection[str], parent: str) -> bool:
    """Whether a node that reported `devices` can have tasks on `parent`. True if it does not tell."""
    if not devices or not _is_reported(parent) or parent in devices:
        return True
    vlan = vlan_of(parent)
    return vlan is not None and (vlan[0] in devices or not _is_reported(vlan[0]))


def _is_reported(name: str) -> bool:
    return not name.startswith(_SHORT_LIVED)
