"""Shortens the old and the new text of a change to the parts that differ. Pure."""

import re
from difflib import SequenceMatcher

from flota.client.text.formatting import ellipsis

_CONTEXT_CHARACTERS = 40
_CONTEXT_WORDS = 4
# The time of a comparison grows with the square of this number. What follows these words is one excerpt.
_MAX_WORDS = 2000
_MAX_EXCERPTS = 20
_WORD_END = re.compile(r"(?<=[\s,])|(?<=\\n)")


def changed_parts(old: str, new: str, length: int) -> tuple[str, str]:
    """Return texts of at most `length` characters whole. Of longer ones, return an excerpt around each difference."""
    if max(len(old), len(new)) <= length:
        return old, new
    old, new = _trimmed(old, new)
    if max(len(old), len(new)) <= length or old == new:
        return ellipsis(old, length), ellipsis(new, length)
    before, after = (_WORD_END.split(text, _MAX_WORDS) for text in (old, new))
    excerpts = []
    for group in SequenceMatcher(None, before, after).get_grouped_opcodes(_CONTEXT_WORDS):
        (_, old_start, _, new_start, _), (_, _, old_end, _, new_end) = group[0], group[-1]
        excerpts.append(_trimmed(_excerpt(before, old_start, old_end), _excerpt(after, new_start, new_end)))
    more = f" (and {len(excerpts) - _MAX_EXCERPTS} more changes)" if len(excerpts) > _MAX_EXCERPTS else ""
    old, new = (
        " ".join(ellipsis(text, length) for text in side) for side in zip(*excerpts[:_MAX_EXCERPTS], strict=True)
    )
    return old + more, new + more


def _excerpt(words: list[str], start: int, end: int) -> str:
    return "…" * (start > 0) + "".join(words[start:end]) + "…" * (end < len(words))


def _trimmed(old: str, new: str) -> tuple[str, str]:
    """Drop the common beginning and end of two texts, except for some context."""
    head = _common_length(old, new)
    tail = _common_length(old[head:][::-1], new[head:][::-1])
    start, dropped = max(head - _CONTEXT_CHARACTERS, 0), max(tail - _CONTEXT_CHARACTERS, 0)

    def trim(text: str) -> str:
        return "…" * (start > 0) + text[start : len(text) - dropped] + "…" * (dropped > 0)

    return trim(old), trim(new)


def _common_length(old: str, new: str) -> int:
    """Return the length of the texts' common beginning."""
    differing = (index for index, pair in enumerate(zip(old, new, strict=False)) if pair[0] != pair[1])
    return next(differing, min(len(old), len(new)))
