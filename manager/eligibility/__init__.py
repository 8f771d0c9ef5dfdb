"""Answers whether a task may run on a node. The scheduler then chooses among those nodes. Pure."""
