"""The labels, use and moves of volumes, on which managers, nodes and clients must agree."""
