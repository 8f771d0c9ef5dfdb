"""Checks whether a volume operation has enough free disk space and inodes. Pure."""

from typing import NamedTuple

from flota.specs.messages.status_phrases import NO_ROOM
from flota.specs.syntax.units import format_size


class Size(NamedTuple):
    """An amount of disk space: bytes and inodes."""

    bytes: int
    files: int = 0


def shortage(what: str, needed: Size, free: Size) -> str:
    """The message for users if `needed` does not fit into `free`; empty if it fits."""
    if needed.bytes > free.bytes:
        available = format_size(max(free.bytes, 0))
        return f"{NO_ROOM} for {what}: {format_size(needed.bytes)} needed, {available} available"
    if needed.files > free.files:
        return f"{NO_ROOM} for {what}: {needed.files} inodes needed, {free.files} available"
    return ""
