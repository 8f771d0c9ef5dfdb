"""Events of this node's images and volumes, which calls report for `docker events`."""

from typing import Protocol


class RecordEvent(Protocol):
    """Records one event."""

    def __call__(self, kind: str, action: str, actor: str, **attributes: str) -> None:
        """`kind` is "image" or "volume". `actor` is an ID or a name, as in Docker's events."""


def ignore(kind: str, action: str, actor: str, **attributes: str) -> None:
    """Discard the event (the default recorder)."""


class EventSource:
    """Mixin for a servicer whose calls are recorded as events; it may set `record_event`."""

    record_event: RecordEvent = staticmethod(ignore)
