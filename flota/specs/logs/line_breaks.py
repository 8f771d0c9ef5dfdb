"""Keeps the lines of several tasks apart in one stream of bytes, and completes previewed lines. Pure."""

from flota.specs.logs.log_lines import Source


class LineBreaks:
    """Ends a running task's unfinished line only if another task's output follows. A single log stays unchanged."""

    def __init__(self) -> None:
        # The task whose unfinished line is the last output of each stream.
        self._unfinished: dict[int, str] = {}

    def before(self, source: Source) -> bytes:
        """Return the bytes to write before a line of the source."""
        task_id = source.task_id
        previous = self._unfinished.pop(source.stream, task_id)
        if source.unfinished:
            self._unfinished[source.stream] = task_id
        return b"" if previous == task_id else b"\n"


class Previews:
    """Writes each part of a previewed line once. If another task interrupts it, the line is repeated as a whole."""

    def __init__(self) -> None:
        # The task and text of the preview that is the last output of each stream.
        self._shown: dict[int, tuple[str, bytes]] = {}

    def remainder(self, source: Source, text: bytes) -> bytes:
        """Return the bytes to write for a line of the source, which is formatted as `text`."""
        task_id = source.task_id
        previous, shown = self._shown.pop(source.stream, (task_id, b""))
        if source.preview:
            self._shown[source.stream] = task_id, text
        if previous == task_id and text.startswith(shown):
            return text.removeprefix(shown)
        return b"\n" + text
