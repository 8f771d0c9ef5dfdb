"""Floating addresses on the leader: which node holds which (grants.py decides, loop.py carries it out)."""

from flota.manager.controllers.addresses.loop import FloatingAddresses

__all__ = ["FloatingAddresses"]
