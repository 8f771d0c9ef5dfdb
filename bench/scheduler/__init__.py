"""Benchmarks of the scheduler's speed and of the quality of its placement."""
