"""Stacks: `actions` plans, deploys, rolls back and removes them; `inventory` reads their objects and history.

From feature level 4 the leader does the work and this package reports its progress. Below that level,
flota.client.compat makes the same changes with calls for single objects.
"""
