"""Addresses, ports and the options of networks, on which managers and nodes must agree."""
