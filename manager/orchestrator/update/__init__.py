"""Rolling updates: which slot is replaced next, and how the update ends."""
