"""Stacks: `actions` plans, deploys, rolls back and removes them; `inventory` reads their objects and history.

From feature level 4 the leader does the work and `following` reports it. Below that level `direct` executes the same
changes through the calls for single objects.
"""
