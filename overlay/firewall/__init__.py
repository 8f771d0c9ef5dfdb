"""The nftables rules and IP forwarding of the node and its networks."""
