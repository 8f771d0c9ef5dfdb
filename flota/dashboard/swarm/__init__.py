"""The pages of nodes and notifiers."""
