"""Lease timing for floating addresses, in seconds. The holder and the leader must agree on these values.

A node holds an address for LEASE after it sent the last request that the leader granted. The leader waits a further
MARGIN before it reassigns the address, because a busy machine may remove the address from its interface a little late.
Changing either value would let nodes of two releases hold the same address.
"""

LEASE = 1.0
MARGIN = 0.5
# The interval between lease renewals.
PERIOD = 0.25
