"""Marks the text that came from an encrypted file, so that variables with such a value can become secrets.

The mark is the string's type. Code that builds a variable's value from other text passes it on with `derived`.
Another type marks the value of an env file that uses unset variables.
"""

from collections.abc import Mapping

from flota.stacks.compose.tree import Place


class Confidential(str):
    """Text that was encrypted, or contains such text."""

    __slots__ = ()


def derived(text: str, *sources: object) -> str:
    """Return `text`, marked as confidential if any of the `sources` that it derives from is confidential."""
    return Confidential(text) if any(isinstance(source, Confidential) for source in sources) else text


class Incomplete(str):
    """The value of an env file in which unset variables were left empty."""

    unset: Mapping[str, Place]


class _IncompleteConfidential(Incomplete, Confidential):
    pass


def with_unset(text: str, unset: Mapping[str, Place]) -> str:
    """Return `text`, marked as incomplete if there are `unset` variables."""
    if not unset:
        return text
    marked = _IncompleteConfidential(text) if isinstance(text, Confidential) else Incomplete(text)
    marked.unset = unset
    return marked


def unset_in(value: object) -> Mapping[str, Place]:
    """Return the unset variables that a value lacks."""
    return value.unset if isinstance(value, Incomplete) else {}
