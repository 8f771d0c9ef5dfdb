"""Connects tasks to networks: their interfaces, the segments that they use, and their containers' settings."""
