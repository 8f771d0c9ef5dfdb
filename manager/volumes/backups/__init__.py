"""Backups of volumes and of the swarm: plans, due times, and the jobs that run them."""
