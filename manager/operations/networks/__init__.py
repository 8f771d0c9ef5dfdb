"""Changes of networks, address pools and tunnels, inside a transaction."""
