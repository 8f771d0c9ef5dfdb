"""Code shared by the swarm and node commands."""
