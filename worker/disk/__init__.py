"""Measures this node's disk usage, and frees space when the disk is nearly full."""
