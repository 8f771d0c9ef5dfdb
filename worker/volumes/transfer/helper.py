"""Shared code of the transfer helper processes: they exchange JSON lines with the worker, and exit when it does."""

import errno
import fcntl
import json
import os
import queue
import struct
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TextIO

from flota.specs.messages.error_reasons import Reason
from flota.worker.volumes.transfer.system import SyncFailed
from flota.worker.volumes.transfer.tree import TransferError, UnreadableFile

type Order = dict[str, Any]
_PIPE_SIZE = 1 << 20
_speaking = threading.Lock()


def say(**fields: object) -> None:
    """Send one JSON line to the worker."""
    with _speaking:
        os.write(sys.stdout.fileno(), json.dumps(fields).encode() + b"\n")


def widen_pipe(stream: TextIO) -> None:
    """Enlarge a pipe that carries files, so that the processes at its ends wait less for each other."""
    with suppress(OSError):
        fcntl.fcntl(stream, fcntl.F_SETPIPE_SZ, _PIPE_SIZE)


def words(error: Exception) -> str:
    """Return an error's text for users."""
    if isinstance(error, EOFError):
        return str(error) or "the other node closed the connection"
    return (error.strerror if isinstance(error, OSError) else "") or str(error) or type(error).__name__


def report(error: Exception) -> dict[str, object]:
    """Return the message that tells the worker of a failure."""
    if isinstance(error, UnreadableFile):
        return {"error": words(error), "disk": {"path": error.path, "offset": error.offset}}
    if isinstance(error, SyncFailed) and error.errno != errno.EROFS:
        return {"error": f"the disk has failed a write: {words(error)}", "disk": {}}
    if isinstance(error, TransferError) and error.reason:
        return {"error": words(error), "reason": error.reason}
    if isinstance(error, EOFError) and not str(error):
        return {"error": words(error), "reason": Reason.PEER_CLOSED}
    return {"error": words(error)}


FAILURES = (TransferError, EOFError, OSError, struct.error, ValueError, OverflowError)


def run(main: Callable[[Callable[[], Order]], None]) -> None:
    """Run `main`, passing a function that waits for the worker's next request. The process exits at EOF on stdin."""
    orders: queue.SimpleQueue[Order] = queue.SimpleQueue()

    def listen() -> None:
        for line in sys.stdin.buffer:
            orders.put(json.loads(line))
        os._exit(0)

    threading.Thread(target=listen, daemon=True).start()
    try:
        main(orders.get)
    except FAILURES as error:
        say(**report(error))
    # A normal exit would wait for the stdin lock, which the listener thread holds.
    os._exit(0)
