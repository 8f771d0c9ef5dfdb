"""The log of one container for a client on the same node, without a manager."""

import asyncio
from collections.abc import AsyncIterator, Callable

from flota.base.wall_time import wall_time_ns
from flota.specs.logs.log_lines import pack, parts
from flota.v1.logs_pb2 import LogOptions, SubscribeLogsMessage
from flota.worker.logs.changes import Changes
from flota.worker.logs.merging import Reader, TaskLog, merged

# The approximate maximum size of one message in bytes.
_MAX_BYTES = 256 << 10
# Seconds between checks of whether a container that writes nothing has exited.
_PERIOD = 0.5


async def follow(
    changes: Changes, log: Callable[[], TaskLog], options: LogOptions, *, as_blocks: bool
) -> AsyncIterator[SubscribeLogsMessage]:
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
                    if not (lines := merged([reader])):
                        break
                    for part in parts(lines, _MAX_BYTES, as_block=as_blocks):
                        pack(part, message := SubscribeLogsMessage(), as_block=as_blocks)
                        yield message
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
