"""Lets a command finish, and exit with its true status, although a standard stream is closed."""

import io
import os
import select
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TextIO


def open_missing_streams() -> None:
    """Open the null device for each standard stream that the process was started without (`<&-`, `>&-`)."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            # The lowest free descriptor is the missing one, so no socket can take it later.
            stream = open(os.devnull, mode, errors="backslashreplace")  # noqa: SIM115 - open until the process ends
            os.set_inheritable(stream.fileno(), True)
            setattr(sys, name, stream)


@contextmanager
def ignoring_closed_pipes() -> Iterator[None]:
    """Discard the block's standard output and standard error once their reader has gone, as after `| head`."""
    before = sys.stdout, sys.stderr
    replacements = [_tolerant(stream) for stream in before]
    sys.stdout, sys.stderr = replacements
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before
        for stream in replacements:
            stream.flush()


def discard_closed_pipes() -> None:
    """Discard what the standard streams cannot write. Python would otherwise change the exit status to 120."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except BrokenPipeError:
            _discard(stream.fileno())


def is_unread(stream: TextIO) -> bool:
    """Whether the stream is a pipe or a socket whose reader has gone. Writes nothing."""
    if not _is_pipe(stream) or not hasattr(select, "poll"):
        return False
    poller = select.poll()
    poller.register(stream, select.POLLOUT)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poller.poll(0))


def _discard(descriptor: int) -> None:
    with open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), descriptor)


class _Pipe(io.FileIO):
    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except BrokenPipeError, ConnectionResetError:
            # Also for the original stream, which Python flushes when it exits.
            _discard(self.fileno())
            return len(data)


def _is_pipe(stream: TextIO) -> bool:
    try:
        mode = os.fstat(stream.fileno()).st_mode
    except OSError, ValueError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _tolerant(stream: TextIO) -> TextIO:
    if not _is_pipe(stream):
        return stream
    pipe = io.BufferedWriter(_Pipe(stream.fileno(), "w", closefd=False))
    is_prompt = bool(stream.line_buffering or getattr(stream, "write_through", False))
    return io.TextIOWrapper(pipe, stream.encoding, stream.errors, line_buffering=is_prompt)
