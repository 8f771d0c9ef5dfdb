"""Decides which tasks should run: the rules for service modes, restarts, updates and cleanup, and their loops."""
