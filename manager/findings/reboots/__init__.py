"""Predicts what a reboot or a drain would do, and what must hold before it."""
