"""VXLAN segments: one namespace, bridge and forwarding table for each network of a node."""
