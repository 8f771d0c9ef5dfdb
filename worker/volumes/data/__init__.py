"""Imports and exports of a volume's files (docs/internals/volumes.md)."""
