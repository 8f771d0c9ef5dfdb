"""Notifications: `conditions` finds problems, `decide` creates notices, `delivery` sends them, `loop` runs all."""
