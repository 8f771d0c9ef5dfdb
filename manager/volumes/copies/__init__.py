"""Copies of volumes on other nodes (docs/reference/volume-copies.md).

plan.py and promotion.py decide, sync_cycles.py keeps one group of volumes copied, loop.py runs it all on the leader,
last_writes.py brings a copy up to date for its promotion,
nodes.py calls the nodes, and service.py answers users.

surveys.py asks the nodes for their states. From those, later_states.py finds the writes that a home lacks,
restored_nodes.py corrects the records, and pruning.py and kept_states.py look after the states that are out of use.
duplicates.py deletes what failed moves have left in copies.
"""
