"""The overview, the search and the history."""
