"""`python -m flota.manager`: a manager process, configured by the daemon (proto/flota/v1/process.proto).

All imports happen before the configuration is read, so that a pre-started process becomes a manager quickly.
"""

import asyncio
import signal
import sys
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from typing import Any

import structlog
from google.protobuf import json_format

from flota.base.background import cancel, essential, lasting, reason
from flota.base.logging import configure
from flota.base.processes import child, memory_budgets, priority
from flota.base.processes.own_memory import disable_core_dumps, limit_heap, shorten_garbage_collection
from flota.base.processes.unused_memory import collect_cycles, give_back_memory
from flota.manager.clocks.hang_timer import end_process_on_hang
from flota.manager.process import Manager
from flota.manager.raft.interface import StorageCorrupt, StorageLocked
from flota.rpc.errors import FlotaError
from flota.rpc.grpc_workarounds.draining_loop import DrainingLoop
from flota.specs.enums import settle_enums
from flota.v1.process_pb2 import ManagerConfig

# The nice value. A busy manager leaves a quarter of a shared core to the worker, which sends the node's heartbeats.
_PRIORITY = -5
_log = structlog.get_logger("manager")


def main() -> int:
    """Wait for the configuration, run a manager until standard input ends; returns the exit status."""
    # The daemon handles a ^C in its terminal, and then stops this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    limit_heap()
    # Raise the priority, because a leader whose heartbeats are late loses its leadership.
    priority.raise_own(_PRIORITY)
    shorten_garbage_collection()
    line = sys.stdin.buffer.readline()
    if not line.strip():
        return 0
    try:
        config = json_format.Parse(line, ManagerConfig())
    except json_format.ParseError as error:
        return child.failed(f"this is no configuration of a manager: {error}")
    configure("manager", config.hostname)
    disable_core_dumps()
    memory_budgets.enable(config.cgroup_parent)
    with asyncio.Runner(loop_factory=DrainingLoop) as runner:
        return runner.run(_serve(config))


async def _serve(config: ManagerConfig) -> int:
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    watch = child.watch(stopping)
    async with AsyncExitStack() as stack:
        input_watcher = essential(_input_ends(stopping), "the connection to the daemon")
        stack.callback(input_watcher.cancel)
        try:
            manager = Manager(config)
            if not await _done_before(stopping, manager.serve(stack, stopping.set)):
                return 1 if watch.reason else 0
            child.serve_metrics(config.metrics_address, stack)
        except (FlotaError, OSError, ValueError, StorageCorrupt, StorageLocked) as error:
            return child.failed(str(error))
        child.ready()
        # The timer starts only now, because loading a large store may take longer than a hang.
        stack.callback(essential(end_process_on_hang(), "the hang timer").cancel)
        giving_back = asyncio.create_task(lasting(give_back_memory, "unused memory"))
        stack.callback(giving_back.cancel)
        collecting = asyncio.create_task(lasting(collect_cycles, "garbage collection"))
        stack.callback(collecting.cancel)
        try:
            await manager.run(stopping)
        except Exception as error:  # noqa: BLE001 - whatever it is, the daemon is told
            _log.error("a defect ends the manager", exc_info=error)
            watch.fail(reason(error))
    return 1 if watch.reason else 0


async def _input_ends(stopping: asyncio.Event) -> None:
    """Set `stopping` when the daemon is gone."""
    daemon = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(daemon), sys.stdin)
    while await daemon.read(4096):
        pass
    stopping.set()


async def _done_before(stopping: asyncio.Event, work: Coroutine[Any, Any, None]) -> bool:
    """Run `work`, and cancel it if `stopping` is set first. Return whether it finished."""
    working, waiting = asyncio.create_task(work), asyncio.create_task(stopping.wait())
    try:
        await asyncio.wait({working, waiting}, return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()
        return working.done()
    finally:
        await cancel(working, waiting)


if __name__ == "__main__":
    # Only a directly started manager calls this. The daemon calls it before it forks a manager, because a call after
    # the fork would copy the memory pages that the two processes share.
    settle_enums()
    sys.exit(main())
