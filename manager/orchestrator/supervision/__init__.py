"""Keeps one task in each slot: restarts, replacements, the disruption budget and unreachable nodes."""
