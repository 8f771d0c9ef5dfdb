"""Tunnels between nodes that are not in one private network: public addresses, 1:1 NAT, home routers."""
