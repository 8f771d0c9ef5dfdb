"""Predicts what a change will do: which data it loses, what it interrupts, and which tasks find no node.

Every call that changes or previews services uses services.py, and those about nodes use nodes.py. Nothing is written.
"""
