"""The log of one container for a client on the same node, without a manager."""

import asyncio
from collections.abc import AsyncIterator, Callable

from flota.base.wall_time import wall_time_ns
from flota.v1.logs_pb2 import LogMessage, LogOptions
from flota.worker.logs.changes import Changes
from flota.worker.logs.merging import Reader, TaskLog, merged, parts

# The approximate maximum size of one message in bytes.
_MAX_BYTES = 256 << 10
# Seconds between checks of whether a container that writes nothing has exited.
_PERIOD = 0.5


async def follow(changes: Changes, log: Callable[[], TaskLog], options: LogOptions) -> AsyncIterator[list[LogMessage]]:
    """Yield batches of the lines that `options` select. With follow, continues until the container exits.

    `log` returns the log's current state. Raises OSError.
    """
    now = log()
    reader = Reader(now, options)
    changed = asyncio.Event()
    until = options.until.ToNanoseconds() if options.HasField("until") else None
    try:
        with changes.watch(now.path.parent, lambda: reader.wake(changed)):
            while True:
                changed.clear()
                if not options.follow or log().ended or (until is not None and wall_time_ns() > until):
                    reader.end()
                while True:
                    while reader.needs_more:
                        await asyncio.to_thread(reader.read_part)
                    if not (messages := merged([reader])):
                        break
                    for part in parts(messages, _MAX_BYTES):
                        yield part
                if reader.finished:
                    return
                try:
                    async with asyncio.timeout(_PERIOD):
                        await changed.wait()
                except TimeoutError:
                    if reader.pending_previews():
                        reader.wake(changed)
    finally:
        reader.close()
