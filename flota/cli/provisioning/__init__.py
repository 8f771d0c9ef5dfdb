"""Provisions machines over the user's ssh, for `flota node add` and `flota node rm --uninstall`."""
