"""Warnings about valid values whose author probably meant something else.

The warnings are collected while a project is loaded, and dropped at any other time.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from flota.specs.findings import Finding, Severity
from flota.stacks.compose.tree import Place, SourceLocation
from flota.stacks.errors import ComposeError, one_line

# Unicode spaces in text copied from web pages, which YAML and shells do not treat as spaces.
NO_BREAK = "\xa0"
WEB_SPACE = "this line contains a no-break space, as in text from a web page: retype the spaces"

_collected: ContextVar[dict[str, None] | None] = ContextVar("notes", default=None)
# The opening and closing quotation marks that word processors and web pages substitute for " and '.
_OPENING, _CLOSING = "“„‟”‘‚‛’«", "”“‟’‘‛»"


@contextmanager
def collecting() -> Iterator[dict[str, None]]:
    """Collect the warnings raised in this block, as unique lines that include their location."""
    notes: dict[str, None] = {}
    token = _collected.set(notes)
    try:
        yield notes
    finally:
        _collected.reset(token)


def note(
    at: Place | SourceLocation, text: str, severity: Severity = Severity.WARNING, remedy: str = "", code: str = ""
) -> None:
    """Add a warning about the value at this place."""
    notes = _collected.get()
    if notes is not None:
        notes[finding_at(at, text, severity, remedy).but(code=code)] = None


def finding_at(
    at: Place | SourceLocation, text: str, severity: Severity = Severity.WARNING, remedy: str = ""
) -> Finding:
    """Return a finding about the value at this place."""
    error = at.error(text) if isinstance(at, SourceLocation) else ComposeError(text, at.file, at.line)
    text = f"{error.key}: {error.message}" if error.key else error.message
    finding = Finding(text, severity, remedy=remedy, file=error.file, line=error.line)
    return finding.but(summary=error.message, item=error.key).edited(one_line)


def note_quotes(text: str, place: Place) -> None:
    """Warn about typographic quotation marks around an unquoted value, because they become part of the value."""
    if len(text) > 1 and text[0] in _OPENING and text[-1] in _CLOSING:
        note(place, f"the quotation marks {text[0]} and {text[-1]} belong to the value: type \" or ' to quote it")
