"""Benchmarks of overlay networks and published ports."""
