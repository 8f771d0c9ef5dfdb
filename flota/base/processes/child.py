"""A child process's status messages to the daemon, and its metrics (proto/flota/v1/process.proto)."""

import asyncio
import sys
from contextlib import AsyncExitStack, suppress

import structlog

from flota.base.background import Watch
from flota.base.metrics.exposition import Exposition, listen
from flota.base.processes.port_holders import holder

_log = structlog.get_logger("process")


def ready() -> None:
    """Tell the daemon that this process is able to serve."""
    _write("ready")


def extend_stop() -> bool:
    """Tell the daemon that this process is stopping slowly, and does not hang. False if the daemon has exited."""
    return _write("stopping")


def failed(reason: str) -> int:
    """Tell the daemon why this process cannot serve, and return the exit status."""
    _write(f"failed {' '.join(reason.split())}")
    return 1


def watch(stopping: asyncio.Event) -> Watch:
    """When an essential task fails, have this process report the reason to the daemon and stop."""

    def end(why: str) -> None:
        failed(why)
        stopping.set()

    return Watch(end)


def serve_metrics(address: str, stack: AsyncExitStack) -> None:
    """Serve /metrics on host:port until `stack` closes. An empty address disables metrics.

    A port conflict is only logged, because the process is still useful without metrics.
    """
    if not address:
        return
    host, _, port = address.rpartition(":")
    try:
        listener = listen(host.strip("[]") or "0.0.0.0", int(port))
    except OSError as error:
        _log.warning("no metrics", address=address, reason=error.strerror or str(error), taken_by=holder(int(port)))
        return
    stack.callback(Exposition(listener).close)


def _write(line: str) -> bool:
    # The write fails if the daemon has exited. This process detects that exit from EOF on standard input.
    with suppress(OSError):
        sys.stdout.write(f"{line}\n")
        sys.stdout.flush()
        return True
    return False
