"""Tracks the position of an event stream, so that a reopened stream repeats no event. Pure.

A position is a version of the store, which all managers share. Their clocks may differ.
"""


class EventCursor:
    """Call `advance` for each event, in the order of versions."""

    def __init__(self) -> None:
        self._version = 0
        # The objects whose events of that version were seen. A stream can break within a transaction.
        self._seen: set[tuple[str, str]] = set()

    def start_at(self, version: int) -> None:
        """Count the events before `version` as seen, and all others as new."""
        self._version = version
        self._seen.clear()

    def advance(self, version: int, kind: str, object_id: str) -> bool:
        """Record an event, and return whether it is new."""
        if version > self._version:
            self.start_at(version)
        if version < self._version or (kind, object_id) in self._seen:
            return False
        self._seen.add((kind, object_id))
        return True
