"""Shortens a message to a receiver's size limit, and says how much is left out. Pure; also used by the sender."""

from collections.abc import Sequence


def footer(left_out: int) -> str:
    """The last line of a message that does not list all of its notices."""
    return f"and {left_out} more; what is still wrong: flota status"


def shortened(body: str, limit: int, entries: Sequence[str] = (), total: int = 0, max_lines: int = 0) -> str:
    """Return `body` if it fits, or else as many whole `entries` as do, or else the beginning of the first.

    `entries` are the body's notices, the most important first, and `total` counts those that it stands for.
    """
    if _fits(body, limit, max_lines):
        return body
    for count in reversed(range(1, min(len(entries) + 1, total))):
        if _fits(text := "\n".join([*entries[:count], footer(total - count)]), limit, max_lines):
            return text
    first = " ".join((entries[0] if entries else body).split())
    others = f", and {total - 1} more" if total > 1 else ""
    for length in reversed(range(min(len(first), limit) + 1)):
        if _fits(text := f"{first[:length]}… ({len(first) - length} characters left out{others})", limit, 0):
            return text
    return first[:limit]


def _fits(text: str, limit: int, max_lines: int) -> bool:
    return size_of(text) <= limit and not 0 < max_lines <= text.count("\n")


def size_of(text: str) -> int:
    """Return the length in UTF-16 code units, in which some services state their limit."""
    return len(text.encode("utf-16-le", errors="replace")) // 2
