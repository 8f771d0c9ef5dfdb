"""What the nodes have of a volume, and whether it is the data that its home should have. Pure."""
