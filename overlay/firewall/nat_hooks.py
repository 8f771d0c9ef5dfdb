"""Keeps open connections translated while another program has flushed the node's ruleset.

The kernel stops NAT and connection tracking when their last chain is gone, and the node then resets every connection of
a task that receives a packet. `flush ruleset` skips a table that a socket owns, so such a table keeps both running.

nftables before 1.1 uses freed memory when it lists such a table as JSON, so list only chains or other tables that way.
"""

import structlog

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import nf_tables
from flota.overlay.kernel import nft_messages as nft

_log = structlog.get_logger("overlay")

# Admins save `nft list ruleset` as their firewall, and the kernel would refuse a file that changes an owned table.
# Without its trailing space, the name in such a file is that of another table, which ends when `nft` exits.
_TABLE = "flota-hooks "
_CHAIN = "output"


def hold(*, has_ipv6: bool) -> nf_tables.Connection:
    """Keep the hooks of the calling thread's namespace until the returned connection is closed. Blocking."""
    owner = nf_tables.Connection()
    try:
        for version in (4, 6) if has_ipv6 else (4,):
            chain = nft.new_chain(version, _CHAIN, "nat", table=_TABLE)
            tracking = nft.new_rule(version, _CHAIN, nft.accept_established(), table=_TABLE)
            owner.commit([nft.new_owned_table(version, _TABLE), chain, tracking])
    except KernelRefused as error:
        _log.warning("a reload of the node's firewall may reset connections", reason=str(error))
    return owner
