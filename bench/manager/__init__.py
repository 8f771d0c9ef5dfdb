"""Benchmarks of the managers in a large swarm."""
