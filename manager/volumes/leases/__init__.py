"""Leases of tasks that write to volumes. rules.py decides, and loop.py serves the nodes and ends expired tasks."""

from flota.manager.volumes.leases.loop import WriterLeases

__all__ = ["WriterLeases"]
