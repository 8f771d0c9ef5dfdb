"""Manages the user's terminal during exec and attach: sets and restores raw mode, and reads its size.

Also reads standard input without blocking the event loop, and parses the detach keys.
"""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
lazy import termios
lazy import tty

from flota.specs.syntax.detach_keys import keys_of
from flota.terminal.failures import BadFlag

# Large, because each message has a cost in every process that relays it, but below the size that malloc maps anew.
_PIECE = 120 << 10


def detach_keys(text: str) -> bytes:
    """Convert keys such as "ctrl-p,ctrl-q" to the bytes that a terminal sends. Empty means none. Raises BadFlag."""
    try:
        return keys_of(text)
    except ValueError as error:
        raise BadFlag(f"invalid --detach-keys {text!r}: {error}") from None


def size() -> tuple[int, int]:
    """Rows and columns; zeros when there is no terminal."""
    for descriptor in (sys.stdout.fileno(), sys.stdin.fileno()):
        try:
            columns, rows = os.get_terminal_size(descriptor)
        except OSError:
            continue
        return rows, columns
    return 0, 0


@contextmanager
def raw() -> Iterator[None]:
    """Put standard input, if it is a terminal, into raw mode, and restore it at the end."""
    descriptor = sys.stdin.fileno()
    if not os.isatty(descriptor):
        yield
        return
    before = termios.tcgetattr(descriptor)
    try:
        tty.setraw(descriptor)
        yield
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


@contextmanager
def signals(handlers: dict[signal.Signals, Callable[[], None]]) -> Iterator[None]:
    """Call these functions on the event loop when the signals arrive."""
    loop = asyncio.get_running_loop()
    for number, handler in handlers.items():
        loop.add_signal_handler(number, handler)
    try:
        yield
    finally:
        for number in handlers:
            loop.remove_signal_handler(number)


async def typed(source: int | None = None, size: int = _PIECE) -> AsyncIterator[bytes]:
    """Yield standard input, or the descriptor `source`, in chunks until EOF, reading ahead at most one chunk.

    A daemon thread does the reading, because regular files cannot be polled.
    """
    loop = asyncio.get_running_loop()
    pieces: asyncio.Queue[bytes] = asyncio.Queue()
    wanted = threading.Semaphore(1)
    descriptor = sys.stdin.fileno() if source is None else source

    def read() -> None:
        while True:
            wanted.acquire()
            try:
                data = os.read(descriptor, size)
            except OSError:
                data = b""
            try:
                loop.call_soon_threadsafe(pieces.put_nowait, data)
            except RuntimeError:
                # The loop is closed: the input is no longer needed.
                return
            if not data:
                return

    threading.Thread(target=read, name="stdin", daemon=True).start()
    while data := await pieces.get():
        yield data
        wanted.release()
