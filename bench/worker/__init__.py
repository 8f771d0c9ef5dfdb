"""Benchmarks of a worker's containers, files and volumes."""
