"""Addresses, ports, subnets, tunnels and the options of networks. Pure."""
