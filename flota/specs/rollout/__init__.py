"""Decides how far a change of a service is: its rollout, its update and its canary."""
