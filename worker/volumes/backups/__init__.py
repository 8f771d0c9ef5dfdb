"""Backups and restores of this node's volumes, on the leader's request."""
