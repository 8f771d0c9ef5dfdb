"""Crash-consistent states of volumes that are in use, and the rounds that send them (docs/reference/volume-copies.md).

copies/snapshots.py is the worker's side of the helper process copies/snapshot_program.py, which makes its passes with
volumes/transfer/mirror.py and freezes containers with freeze.py. calls.py answers the leader.
"""
