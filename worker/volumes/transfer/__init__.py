"""Synchronizes a directory on another node with a local directory (docs/internals/volumes.md).

    tree ─► differ ─► frames ─► TLS ─► (journal) ─► applier

These parts block, and run in helper processes (sender.py, receiver.py). The worker uses sessions.py and calls.py.
"""
