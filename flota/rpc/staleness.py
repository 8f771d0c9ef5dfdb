"""Stale reads: without a quorum, a manager answers from its own state and marks the response as possibly outdated.

A caller may also request a stale read (CONSISTENCY_KEY), which the called manager answers at once from its own state.
Or it may forbid one: its read then waits and fails as a change does.
The interceptor gives every call an Answer. Code that cannot guarantee a fresh response marks it, and the caller finds
the reason in the trailing metadata. Forwarding managers and the daemon pass the marker on.
"""

from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

STALE_KEY = "flota-stale"
# A call with this metadata key and the value STALE accepts the called manager's local state.
CONSISTENCY_KEY = "flota-consistency"
STALE = "stale"
# With this value, a unary call fails instead of getting a stale response.
NEVER_STALE = "never-stale"
AS_ASKED = "that was asked for"
# gRPC allows 8 KiB for all metadata of a call.
_LONGEST = 2000


@dataclass
class Answer:
    """The staleness of the response in progress."""

    stale: str = ""
    may_be_stale: bool = True


_current: ContextVar[Answer | None] = ContextVar("answer", default=None)


def begin_answer(stale: str = "", *, may_be_stale: bool = True) -> Answer:
    """Start the current call's response. A non-empty `stale` marks it as stale from the start."""
    answer = Answer(stale, may_be_stale)
    _current.set(answer)
    return answer


def why_stale() -> str:
    """Return why the current response may be outdated, or "" if it is fresh."""
    answer = _current.get()
    return answer.stale if answer is not None else ""


def mark_stale(reason: str) -> bool:
    """Mark the current response as stale. Return False if its caller forbids that, or if there is no caller."""
    answer = _current.get()
    if answer is None or not answer.may_be_stale:
        return False
    answer.stale = reason
    return True


def stale_metadata(reason: str) -> tuple[tuple[str, str], ...]:
    """Encode a staleness reason as trailing metadata."""
    text = " ".join(reason.split()).encode("ascii", "replace").decode()[:_LONGEST]
    return ((STALE_KEY, text),) if text else ()


def stale_reason(metadata: Iterable[tuple[str, Any]] | None) -> str:
    """Return the staleness reason in trailing metadata, or "" if the response is fresh."""
    for key, value in metadata or ():
        if key == STALE_KEY:
            return value if isinstance(value, str) else bytes(value).decode()
    return ""
