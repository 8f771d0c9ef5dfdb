"""Pulls and pushes images, and chooses between a registry, other nodes and the local copy."""
