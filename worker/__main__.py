"""`python -m flota.worker`: a worker process, configured by the daemon (proto/flota/v1/process.proto).

All imports run before the configuration is read, so that a process which the daemon pre-started is ready quickly.
"""

import asyncio
import gc
import os
import signal
import stat
import sys
from contextlib import AsyncExitStack

from google.protobuf import json_format

from flota.base.background import cancel, lasting
from flota.base.logging import configure
from flota.base.processes import child, memory_budgets
from flota.base.processes.own_memory import disable_core_dumps, limit_heap
from flota.base.processes.unused_memory import give_back_memory
from flota.overlay import OverlayError
from flota.rpc.errors import FlotaError
from flota.rpc.grpc_workarounds.draining_loop import DrainingLoop
from flota.v1.process_pb2 import WorkerConfig
from flota.worker.process import Worker
from flota.worker.runtime.machine import RuntimeUnavailable

_MAX_LINE = 1 << 20


def main() -> int:
    """Run a worker until standard input is closed, and return the exit status."""
    # The daemon handles a ^C in its terminal, and stops this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    limit_heap()
    # Imported objects live as long as the process: exclude them from garbage collection.
    gc.collect()
    gc.freeze()
    with asyncio.Runner(loop_factory=DrainingLoop) as runner:
        return runner.run(_serve())


async def _serve() -> int:
    kind = os.fstat(sys.stdin.fileno()).st_mode
    if not stat.S_ISFIFO(kind) and not stat.S_ISSOCK(kind):
        return child.failed("standard input is no pipe: this process is started by `flota daemon`")
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stopping.set)
    watch = child.watch(stopping)
    lines = asyncio.StreamReader(limit=_MAX_LINE)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with AsyncExitStack() as stack:
        try:
            config = await _configuration(lines, stopping)
            if config is None:
                return 0
            configure("worker", config.hostname)
            disable_core_dumps()
            memory_budgets.enable(config.cgroup_parent)
            worker = Worker(config)
            await worker.start(stack)
            child.serve_metrics(config.metrics_address, stack)
            child.ready()
            giving_back = asyncio.create_task(lasting(give_back_memory, "unused memory"))
            stack.callback(giving_back.cancel)
            while (config := await _configuration(lines, stopping)) is not None:
                await worker.become(config)
                child.ready()
        except (FlotaError, OverlayError, RuntimeUnavailable, OSError, ValueError) as error:
            return child.failed(str(error))
    return 1 if watch.reason else 0


async def _configuration(lines: asyncio.StreamReader, stopping: asyncio.Event) -> WorkerConfig | None:
    """Read the next configuration line from the daemon; None at EOF or on shutdown. Raises ValueError."""
    reading, waiting = asyncio.create_task(lines.readline()), asyncio.create_task(stopping.wait())
    try:
        await asyncio.wait((reading, waiting), return_when=asyncio.FIRST_COMPLETED)
        line = reading.result() if reading.done() else b""
    finally:
        await cancel(reading, waiting)
    if not line.strip():
        return None
    try:
        return json_format.Parse(line, WorkerConfig())
    except json_format.ParseError as error:
        raise ValueError(f"this is no configuration of a worker: {error}") from None


if __name__ == "__main__":
    sys.exit(main())
