"""Turns problems into notices: `conditions` finds them, `decide` creates notices, and `loop` runs both."""
