"""Tasks of unreachable nodes: when they are replaced, and what happens when the node returns."""
