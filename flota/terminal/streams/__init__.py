"""Connects the user's terminal and files to a task, for `exec` and `cp`."""
