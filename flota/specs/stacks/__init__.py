"""The names, revisions and releases of stacks. Pure."""
