"""Benchmarks of the reverse proxy, and of the decisions that rest on its request counts."""
