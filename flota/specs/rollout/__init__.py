"""Verdicts of canaries."""
