"""Stacks that follow a git repository, and services that follow an image's tag (docs/reference/git.md).

decisions.py and commits.py are pure. syncer.py acts for one stack, using repository.py. loop.py owns the syncers.
"""
