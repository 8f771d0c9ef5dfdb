"""Volumes on this node: their directories, copies, transfers, writer leases and backups."""
