"""The benchmark of isolation between stacks."""
