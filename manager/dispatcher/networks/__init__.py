"""The network state that the dispatcher sends to each node."""
