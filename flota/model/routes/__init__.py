"""The routes of the reverse proxy, on which managers, nodes and clients must agree."""
