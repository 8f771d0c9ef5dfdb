"""Crash-consistent states of volumes that are in use, and the rounds that send them (docs/volume-copies.md).

shadows.py is the worker's side of the helper process shadow_program.py, which makes its passes with
transfer/mirror.py and freezes containers with freeze.py. calls.py answers the leader.
"""
