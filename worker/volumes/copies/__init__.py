"""Crash-consistent snapshots of volumes in use, and the sync cycles that send them (docs/reference/volume-copies.md).

snapshots.py is the worker's side of the helper process snapshot_program.py, which copies with
volumes/transfer/mirror.py and freezes containers with freeze.py. calls.py serves the leader's calls.
"""
