"""Hides the output of other stacks' programs in the data of a page, as the leader does in its responses.

The dashboard's cache is read with root's rights, and shared by all users. A part of the data that quotes an error must
lie inside something with a `stack`, or that stack's own operators will not see the output. Pure.
"""

import copy
import dataclasses
from collections.abc import Mapping
from typing import Any

from google.protobuf.message import Message

from flota.dashboard.access.rights import Rights
from flota.dashboard.rendering.listing import Listing
from flota.specs.access.passwords import MASK
from flota.specs.messages.diagnostics import Diagnostic
from flota.stacks.hidden_output import hide_output, quotes_output, stack_named_by, without_output

# These pages show only what the user has written, or has read from the managers.
_WITHOUT_CACHED_ERRORS = ("edit.html", "change.html", "logs.html", "revisions.html", "history.html")


def for_user(template: str, data: Mapping[str, Any], rights: Rights) -> Mapping[str, Any]:
    """Return the page's data without the output that the user may not read."""
    if not rights.stacks or template in _WITHOUT_CACHED_ERRORS:
        return data
    stack = data["name"] if template == "stack.html" else _stack_of(data.get("service") or data.get("task"))
    return {key: _shown(value, rights, stack or "") for key, value in data.items()}


def _stack_of(value: object) -> str | None:
    if isinstance(value, Message):
        return stack_named_by(value)
    stack = getattr(getattr(value, "problem", value), "stack", None)
    return stack if isinstance(stack, str) else None


def _shown(value: Any, rights: Rights, stack: str) -> Any:
    """`stack` is that of the surrounding data. The value is shared, so a part that changes is copied."""
    if isinstance(value, str):
        return value if rights.owns(stack) or (text := without_output(value)) == value else text
    if isinstance(value, Diagnostic) and value.output and not rights.owns(stack):
        return value.before_output + MASK
    if isinstance(value, Diagnostic):
        # The words that mark output may be in one part, and the output in the next.
        return value if (text := _shown(whole := str(value), rights, stack)) is whole else text
    if (own := _stack_of(value)) is not None:
        stack = own
    if isinstance(value, Message):
        if not rights.owns(stack) and quotes_output(value):
            hide_output(value := copy.deepcopy(value), rights.owns)
    elif isinstance(value, dict):
        if changed := _changes(value, rights, stack):
            return value | changed
    elif isinstance(value, list | tuple):
        if changed := _changes(items := dict(enumerate(value)), rights, stack):
            return getattr(value, "_make", type(value))((items | changed).values())
    elif isinstance(value, Listing) or dataclasses.is_dataclass(value):
        names = ["rows"] if isinstance(value, Listing) else [field.name for field in dataclasses.fields(value)]
        fields = {name: getattr(value, name) for name in names}
        if changed := _changes(fields, rights, stack):
            value = copy.copy(value)
            for name, part in changed.items():
                object.__setattr__(value, name, part)
    return value


def _changes(parts: Mapping[Any, Any], rights: Rights, stack: str) -> dict[Any, Any]:
    return {key: shown for key, part in parts.items() if (shown := _shown(part, rights, stack)) is not part}
