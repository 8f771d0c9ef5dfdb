"""Stacks: `actions` plans, deploys, rolls back and removes them; `inventory` reads their objects and history.

The leader does the work, and this package reports its progress.
"""
