"""Changes of the swarm's other objects and settings, inside a transaction."""
