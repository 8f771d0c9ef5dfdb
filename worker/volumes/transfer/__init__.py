"""Brings a directory of another node to the state of one here (docs/internals/volumes.md).

    tree ─► differ ─► frames ─► TLS ─► (journal) ─► applier

These parts block, and run in helper processes (sender.py, receiver.py). The worker uses sessions.py and calls.py.
"""
