"""Leases of tasks that write to volumes: rules.py decides, loop.py answers the nodes and ends what has run out."""

from flota.manager.volumes.leases.loop import WriterLeases

__all__ = ["WriterLeases"]
