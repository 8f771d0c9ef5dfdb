"""Copies of volumes on other nodes (docs/reference/volume-copies.md).

plan.py and promotion.py decide, sync_cycles.py keeps one group of volumes copied, loop.py runs it all on the leader,
last_writes.py brings a copy up to date for its promotion,
later_states.py finds homes that went back in time, nodes.py calls the nodes, and service.py answers users.
"""
