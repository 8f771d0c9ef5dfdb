"""Benchmarks of building, storing and distributing images."""
