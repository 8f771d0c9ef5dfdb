"""Keeps the lines of several tasks apart in one stream of bytes, and completes previewed lines. Pure."""

from flota.v1.logs_pb2 import LogMessage


class LineBreaks:
    """Ends a running task's unfinished line only if another task's output follows. A single log stays unchanged."""

    def __init__(self) -> None:
        # The task whose unfinished line is the last output of each stream.
        self._unfinished: dict[int, str] = {}

    def before(self, message: LogMessage) -> bytes:
        """Return the bytes to write before the message."""
        task_id = message.context.task_id
        previous = self._unfinished.pop(message.stream, task_id)
        if message.unfinished:
            self._unfinished[message.stream] = task_id
        return b"" if previous == task_id else b"\n"


class Previews:
    """Writes each part of a previewed line once. If another task interrupts it, the line is repeated as a whole."""

    def __init__(self) -> None:
        # The task and text of the preview that is the last output of each stream.
        self._shown: dict[int, tuple[str, bytes]] = {}

    def remainder(self, message: LogMessage, text: bytes) -> bytes:
        """Return the bytes to write for a message whose formatted line is `text`."""
        task_id = message.context.task_id
        previous, shown = self._shown.pop(message.stream, (task_id, b""))
        if message.preview:
            self._shown[message.stream] = task_id, text
        if previous == task_id and text.startswith(shown):
            return text.removeprefix(shown)
        return b"\n" + text
