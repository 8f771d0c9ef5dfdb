"""Evaluates the progress of a service change: its rollout, its update and its canary."""
