"""A container's root file system, its mounts and its directories on the node."""
