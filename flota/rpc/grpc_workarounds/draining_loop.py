"""An event loop that drains gRPC's completion queue in each iteration.

gRPC's own thread writes a byte into a socket for each completed operation (a message received or sent), and its reader
handles only one per loop iteration. With 200 busy streams and iterations of 10 ms, that is 100 messages a second.
Draining the queue raises it to 4,000.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import uvloop

# The maximum number of completions per iteration. The rest are handled in the next one.
_AT_ONCE = 1024
# gRPC's reader (grpc/_cython/_cygrpc/aio/completion_queue.pyx.pxi).
_READER = "_handle_events"


class DrainingLoop(uvloop.Loop):
    """A uvloop loop that wraps gRPC's reader, so that it drains the completion queue."""

    def add_reader(  # type: ignore[override]  # as uvloop has it
        self, fd: Any, callback: Callable[..., Any], *args: Any
    ) -> None:
        """Call `callback` whenever `fd` can be read."""
        if isinstance(fd, socket.socket) and _is_grpcs(callback):
            callback = partial(_drain, fd, callback)
        super().add_reader(fd, callback, *args)


def _is_grpcs(callback: Callable[..., Any]) -> bool:
    return isinstance(callback, partial) and getattr(callback.func, "__name__", "") == _READER


def _drain(waiting: socket.socket, take_one: Callable[..., Any], *args: Any) -> None:
    try:
        count = len(waiting.recv(_AT_ONCE, socket.MSG_PEEK))
    except BlockingIOError:
        # Another thread's loop has read the byte.
        return
    for _ in range(count):
        take_one(*args)
