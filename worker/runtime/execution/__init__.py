"""Starts and ends a container's processes, through crun and conmon."""
