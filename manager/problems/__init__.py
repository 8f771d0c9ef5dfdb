"""The list of problems: rules derive it from the store (rules/), and the leader keeps it up to date (loop.py)."""
