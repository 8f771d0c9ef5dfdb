"""The network of a lab: one bridge in the switch's network namespace, a cable to each node and one to this machine.

A port of the bridge has its node's name. There is no route to anywhere else. With sites (sites.py) nodes are on other
bridges of that namespace, which this machine has no cable to. Partitions are rules in the switch, so they outlive a
node's death and nothing on the nodes can tell them from a broken network.
"""

import ipaddress
from collections.abc import Collection, Sequence

from flota.base import blocking_programs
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
    """Commands for ip(8), in the network namespace of `pid` or this machine's."""
    where = [f"/proc/{pid}/ns/net"] if pid else []
    enter = ["nsenter", f"--net={where[0]}"] if where else []
    _run([*enter, "ip", "-batch", "-"], "".join(f"{line}\n" for line in lines))


def inside(pid: int, argv: Sequence[str], script: str = "") -> str:
    """Run a command in the network namespace of `pid`."""
    return _run(["nsenter", f"--net=/proc/{pid}/ns/net", *argv], script)


def _hardware_address(address: str) -> str:
    """A node keeps its hardware address when it boots again, as machines do, so no neighbour entry is stale."""
    return "02:f1:" + ":".join(f"{byte:02x}" for byte in ipaddress.ip_address(address).packed)


def lay(lab: str, plan: layout.Plan, switch: int) -> None:
    """Make the bridge and the cable to this machine."""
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
    """Give a node its cable and its addresses; in a site only one of IPv4."""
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
    """Take a node's cable away. No error when there is none."""
    if node in ports(switch):
        ip([f"link delete dev {node}"], switch)


def ports(switch: int) -> set[str]:
    """The machines that have a cable."""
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
    """Let everything through again."""
    _nft(switch, [f"add table bridge {_TABLE}", f"delete table bridge {_TABLE}"])


def _nft(switch: int, rules: Sequence[str]) -> None:
    inside(switch, ["nft", "-f", "-"], "\n".join(rules) + "\n")


def remove_host_link(lab: str) -> None:
    """Take away this machine's end. No error when it is gone."""
    link = layout.host_link(lab)
    done = blocking_programs.run(["ip", "link", "delete", "dev", link], timeout=_TIMEOUT)
    # The kernel may take it away meanwhile, with the namespace of its other end.
    gone = ("Cannot find device", "No such device")
    if done.code and not any(words in done.errors for words in gone):
        raise LabError(f"cannot remove interface {link}: {done.errors}")
