"""What the helper processes of transfers share: JSON lines from and to the worker, and an end together with it."""

import json
import os
import queue
import struct
import sys
import threading
from collections.abc import Callable
from typing import Any

from flota.worker.volumes.transfer.tree import TransferError

Order = dict[str, Any]
_speaking = threading.Lock()


def say(**fields: object) -> None:
    """One line to the worker."""
    with _speaking:
        os.write(sys.stdout.fileno(), json.dumps(fields).encode() + b"\n")


def words(error: Exception) -> str:
    """For people."""
    if isinstance(error, EOFError):
        return "the other node closed the connection"
    return (error.strerror if isinstance(error, OSError) else "") or str(error) or type(error).__name__


FAILURES = (TransferError, EOFError, OSError, struct.error, ValueError, OverflowError)


def run(main: Callable[[Callable[[], Order]], None]) -> None:
    """Run `main`, which gets a function that waits for the worker's next order. The process ends with its input."""
    orders: queue.SimpleQueue[Order] = queue.SimpleQueue()

    def listen() -> None:
        for line in sys.stdin.buffer:
            orders.put(json.loads(line))
        os._exit(0)

    threading.Thread(target=listen, daemon=True).start()
    try:
        main(orders.get)
    except FAILURES as error:
        say(error=words(error))
    # An orderly end would wait for the lock of the input.
    os._exit(0)
