"""A lab's network: a bridge in the switch's network namespace, with a veth pair to each node and to the host.

Each bridge port is named after its node. There is no route to anywhere else. With sites (sites.py), nodes are on other
bridges in that namespace, which the host is not connected to. Partitions are rules in the switch, so they survive a
node's death, and nodes cannot distinguish them from a broken network.
"""

import ipaddress
from collections.abc import Collection, Sequence

from flota.base.processes import blocking_programs
from flota.lab import layout
from flota.lab.errors import LabError
from flota.lab.sites import INTERNET, Site

_BRIDGE = "switch"
_HOST_PORT = "host"
_TABLE = "partitions"
_TIMEOUT = 300.0


def _run(argv: Sequence[str], script: str = "") -> str:
    done = blocking_programs.run(argv, input=script, timeout=_TIMEOUT)
    if done.code:
        raise LabError(f"the lab's network: {' '.join(argv)}: {done.errors or done.code}")
    return done.output


def ip(lines: Sequence[str], pid: int | None = None) -> None:
    """Run ip(8) commands in the network namespace of `pid`, or of the host."""
    where = [f"/proc/{pid}/ns/net"] if pid else []
    enter = ["nsenter", f"--net={where[0]}"] if where else []
    _run([*enter, "ip", "-batch", "-"], "".join(f"{line}\n" for line in lines))


def inside(pid: int, argv: Sequence[str], script: str = "") -> str:
    """Run a command in the network namespace of `pid`."""
    return _run(["nsenter", f"--net=/proc/{pid}/ns/net", *argv], script)


def _hardware_address(address: str) -> str:
    """Derive a MAC address from an IP address, so that a rebooted node leaves no stale neighbour entries."""
    return "02:f1:" + ":".join(f"{byte:02x}" for byte in ipaddress.ip_address(address).packed)


def lay(lab: str, plan: layout.Plan, switch: int) -> None:
    """Create the bridges and the veth pair to the host."""
    link = layout.host_link(lab)
    bridges = {_BRIDGE, *(name for site in plan.sites for name in (INTERNET, site.bridge))}
    ip(
        [
            *(f"link add name {name} up type bridge stp_state 0 mcast_snooping 0" for name in bridges),
            "link set dev lo up",
        ],
        switch,
    )
    ip(
        [
            f"link add name {link} address {_hardware_address(plan.host_address)} type veth "
            f"peer name {_HOST_PORT} netns {switch}",
            f"address add {plan.host_address}/24 dev {link}",
            f"address add {layout.ipv6_of(plan.host_address)}/64 dev {link} nodad",
            f"link set dev {link} up",
        ]
    )
    ip([f"link set dev {_HOST_PORT} master {_BRIDGE} up"], switch)


def plug(switch: int, node: str, pid: int, address: str, site: Site | None = None) -> None:
    """Connect a node to the switch and assign its addresses. A node in a site gets only IPv4."""
    ip(
        [
            f"link add name {node} type veth peer name eth0 address {_hardware_address(address)} netns {pid}",
            f"link set dev {node} master {site.bridge if site else _BRIDGE} up",
        ],
        switch,
    )
    ip(
        [
            "link set dev lo up",
            f"address add {address}/24 dev eth0",
            *([] if site else [f"address add {layout.ipv6_of(address)}/64 dev eth0 nodad"]),
            "link set dev eth0 up",
            *([f"route add default via {site.gateway}"] if site and site.gateway else []),
        ],
        pid,
    )


def cut(switch: int, node: str) -> None:
    """Delete a node's veth pair, if it has one."""
    if node in ports(switch):
        ip([f"link delete dev {node}"], switch)


def ports(switch: int) -> set[str]:
    """Return the names of the machines that are connected to the switch."""
    shown = inside(switch, ["ip", "-brief", "link", "show", "type", "veth"])
    return {line.split("@")[0].split()[0] for line in shown.splitlines()} - {_HOST_PORT}


def partition(switch: int, a: Collection[str], b: Collection[str], *, one_way: bool = False) -> None:
    """Drop every frame between a node of `a` and one of `b`; with `one_way` only those from `a` to `b`."""
    rules = [f"add table bridge {_TABLE}"]
    rules.append(f"add chain bridge {_TABLE} forward {{ type filter hook forward priority 0; policy accept; }}")
    for source, target in [(a, b)] if one_way else [(a, b), (b, a)]:
        names = [" , ".join(f'"{name}"' for name in sorted(side)) for side in (source, target)]
        rules.append(f"add rule bridge {_TABLE} forward iifname {{ {names[0]} }} oifname {{ {names[1]} }} drop")
    _nft(switch, rules)


def heal(switch: int) -> None:
    """Remove all partition rules."""
    _nft(switch, [f"add table bridge {_TABLE}", f"delete table bridge {_TABLE}"])


def _nft(switch: int, rules: Sequence[str]) -> None:
    inside(switch, ["nft", "-f", "-"], "\n".join(rules) + "\n")


def remove_host_link(lab: str) -> None:
    """Delete the host's end of the lab's veth pair, if it exists."""
    link = layout.host_link(lab)
    done = blocking_programs.run(["ip", "link", "delete", "dev", link], timeout=_TIMEOUT)
    # The kernel may delete it concurrently, along with the namespace of its peer.
    gone = ("Cannot find device", "No such device")
    if done.code and not any(words in done.errors for words in gone):
        raise LabError(f"cannot remove interface {link}: {done.errors}")
