"""Moves volumes to other nodes together with their tasks (docs/internals/volumes.md).

targets.py, decide.py and writes.py are pure. loop.py begins moves, runner.py carries one out through the
calls of nodes.py, and service.py answers users.
"""
