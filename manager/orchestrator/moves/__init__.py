"""Moves running tasks to other nodes: for drains, reboots, evictions and rebalancing."""
