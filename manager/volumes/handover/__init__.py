"""What moves and failovers share to give volumes a new home (docs/internals/volumes.md)."""
