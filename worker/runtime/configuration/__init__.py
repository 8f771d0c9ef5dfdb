"""Generates config.json, the OCI runtime's description of a container."""
