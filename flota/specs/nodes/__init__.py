"""The names, availability and memory of nodes. Pure."""
