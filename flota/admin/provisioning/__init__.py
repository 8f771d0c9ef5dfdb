"""Provisions machines over the user's ssh, for `flota node add` and `flota node rm --uninstall`."""

# `node add` sets it for `swarm join`, because it tests all nodes itself. An earlier release would refuse a flag.
TESTED_BY_CALLER = "_FLOTA_JOIN_TESTED_BY_CALLER"
