"""Chooses a node for each task: placement preferences and ranking. The rules are pure."""
