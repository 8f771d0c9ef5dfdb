"""Stacks that follow a git repository, and services that follow an image's tag (docs/reference/git.md).

decisions.py is pure; git_sync/syncer.py acts for one stack, with repository.py; loop.py keeps a follower for each.
"""
