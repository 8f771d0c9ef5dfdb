"""The certificates of routes, their settings and the swarm's own authority for them."""
