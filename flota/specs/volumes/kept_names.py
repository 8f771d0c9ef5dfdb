"""Recognizes the volumes in which flota keeps a state that it has taken out of use. Pure.

Earlier releases marked them by nothing but their names.
"""

import re

_DIVERGED = re.compile(r"(.+)\.diverged-\d+(-\d+)?")
_REPLACED = re.compile(r"(.+)\.replaced-\d{8}-\d{6}-\w{4}")
_SAVED = re.compile(r"(.+)\.saved-\d{8}-\d{6}-\w{4}")
_MERGED = re.compile(r"(.+)\.saved-[a-zA-Z]{0,20}-[0-9a-f]{12}")


def original_of(name: str) -> str:
    """Return the name of the volume whose state this one keeps; empty for an ordinary volume."""
    match = _DIVERGED.fullmatch(name) or _REPLACED.fullmatch(name)
    return match[1] if match else ""


def service_of_saved(name: str) -> str:
    """Return the name of the service whose ended task has written this volume's files; empty for any other volume."""
    match = _SAVED.fullmatch(name) or _MERGED.fullmatch(name)
    return match[1] if match else ""


def is_merged(name: str) -> bool:
    """Whether the saved volume collects the writes of all tasks to their own copies of shipped files."""
    return _MERGED.fullmatch(name) is not None


def is_diverged(name: str) -> bool:
    """Whether a failover, a move or a user's choice has left this volume, as opposed to a restore in place."""
    return _DIVERGED.fullmatch(name) is not None
