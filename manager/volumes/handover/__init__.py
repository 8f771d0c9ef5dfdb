"""The handover, by which a move or a failover gives volumes a new home (docs/internals/volumes.md).

1. The writers stop (writers.py), or their leases end.
2. If the source can be read, it sends a last pass (transfers.py).
3. The target adopts that state, and one transaction changes the homes (commit.py). The tasks then start.
"""
