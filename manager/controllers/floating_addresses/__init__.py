"""Floating addresses on the leader: which node holds which (leases.py decides, loop.py carries it out)."""

from flota.manager.controllers.floating_addresses.loop import FloatingAddresses

__all__ = ["FloatingAddresses"]
