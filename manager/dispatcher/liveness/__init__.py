"""Failure detection: decides which nodes are ready, unreachable or down."""
