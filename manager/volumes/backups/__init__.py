"""Backups of volumes and of the swarm: what is planned, when it is due, and the jobs that make them."""
