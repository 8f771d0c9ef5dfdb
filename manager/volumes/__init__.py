"""Volumes on the leader: their homes, moves, copies, writer leases and backups."""
