"""The routers of a lab's sites: machines without a daemon that connect a site to the simulated Internet."""

from flota.lab import network
from flota.lab.sites import HOME, INTERNET, Site

_FORWARDING = "echo 1 >/proc/sys/net/ipv4/ip_forward; echo 0 | tee /proc/sys/net/ipv4/conf/*/send_redirects"


def connect(switch: int, pid: int, site: Site) -> None:
    """Set up the interfaces, addresses and NAT rules of the router whose init process is `pid`."""
    network.ip(
        [
            f"link add name {site.router} type veth peer name wan netns {pid}",
            f"link add name {site.router}-lan type veth peer name lan netns {pid}",
            f"link set dev {site.router} master {INTERNET} up",
            f"link set dev {site.router}-lan master {site.bridge} up",
        ],
        switch,
    )
    public = [site.router_addresses[0]] if site.kind == HOME else [site.address(node) for node in site.nodes]
    network.ip(
        [
            *(f"address add {address}/24 dev wan" for address in public),
            f"address add {site.gateway}/24 dev lan",
            *(f"link set dev {name} up" for name in ("lo", "wan", "lan")),
        ],
        pid,
    )
    network.inside(pid, ["sh", "-ec", _FORWARDING])
    network.inside(pid, ["nft", "-f", "-"], _rules(site))


def renumber(pid: int, site: Site) -> str:
    """Switch a home router to its other public address, and return it. This drops all its NAT state."""
    first, second = site.router_addresses
    has_first = f" {first}/" in network.inside(pid, ["ip", "-brief", "address", "show", "dev", "wan"])
    old, new = (first, second) if has_first else (second, first)
    network.ip([f"address delete {old}/24 dev wan", f"address add {new}/24 dev wan"], pid)
    return new


def _rules(site: Site) -> str:
    if site.kind == HOME:
        inward, outward = [], ['oifname "wan" masquerade']
    else:
        pairs = [(site.address(node), site.local_address(node)) for node in site.nodes]
        inward = [f"ip daddr {public} dnat to {local}" for public, local in pairs]
        outward = [f"ip saddr {local} snat to {public}" for public, local in pairs]
    return f"""
table ip router {{
    chain inward {{ type nat hook prerouting priority dstnat; {"; ".join(inward)}; }}
    chain outward {{ type nat hook postrouting priority srcnat; {"; ".join(outward)}; }}
    chain forward {{
        type filter hook forward priority filter;
        iifname "wan" ct state new ct status & dnat == 0 drop
        ct state invalid drop
    }}
}}
"""
