"""Assigns floating addresses to nodes. leases.py decides, and loop.py applies the decisions on the leader."""

from flota.manager.controllers.floating_addresses.loop import FloatingAddresses

__all__ = ["FloatingAddresses"]
