"""Keeps open connections translated while another program has flushed the node's ruleset.

The kernel stops NAT and connection tracking when their last chain is gone, and the node then resets every connection of
a task that receives a packet. `flush ruleset` skips a table that a socket owns, so such a table keeps both running.

nftables before 1.1 uses freed memory when it lists such a table as JSON, which breaks other programs. A second flag
would avoid that, but those versions cannot load a saved ruleset that has two. With them, a chain of legacy iptables,
which `nft` does not see, takes the table's place. So do any NAT rules that legacy iptables already has.
"""

from contextlib import suppress

import structlog

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import libnftables, nf_tables, x_tables
from flota.overlay.kernel import nft_messages as nft

_log = structlog.get_logger("overlay")

# Admins save `nft list ruleset` as their firewall, and the kernel would refuse a file that changes an owned table.
# Without its trailing space, the name in such a file is that of another table, which ends when `nft` exits.
_TABLE = "flota-hooks "
_CHAIN = "output"
_LEGACY_CHAIN = "FLOTA-HOOKS"


def hold(*, has_ipv6: bool) -> nf_tables.Connection:
    """Keep the hooks of the calling thread's namespace. To undo it, close the result and call `remove`. Blocking."""
    owner = nf_tables.Connection()
    try:
        may_own = _nft_lists_owned_tables()
        for version in (4, 6) if has_ipv6 else (4,):
            if may_own:
                add_owned_table(owner, version)
            else:
                x_tables.add_chain(version, _LEGACY_CHAIN)
    except (KernelRefused, OSError) as error:
        _log.warning("a reload of the node's firewall may reset connections", reason=str(error))
    return owner


def remove() -> None:
    """Remove the legacy chains, which outlive the process."""
    for version in (4, 6):
        with suppress(OSError):
            x_tables.remove_chain(version, _LEGACY_CHAIN)


def add_owned_table(owner: nf_tables.Connection, version: int) -> None:
    chain = nft.new_chain(version, _CHAIN, "nat", table=_TABLE)
    tracking = nft.new_rule(version, _CHAIN, nft.accept_established(), table=_TABLE)
    owner.commit([nft.new_owned_table(version, _TABLE), chain, tracking])


def _nft_lists_owned_tables() -> bool:
    try:
        # Every listing begins with the version, and this one is short.
        version = libnftables.listed("chains arp")[0]["metainfo"]["version"]
    except ValueError:
        # This build has no JSON output.
        return True
    return not version.startswith(("0.", "1.0."))
