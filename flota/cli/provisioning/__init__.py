"""Machines over the user's ssh: `flota node add` and `flota node rm --uninstall`."""
