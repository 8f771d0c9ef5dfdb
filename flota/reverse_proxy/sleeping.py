"""Scale to zero at the reverse proxy: tracks each service's last request, and which services have waiting requests.

HAProxy counts requests, and queues those for a service without a task (waiting.lua). It reports queued requests through
a wake-up socket in its own namespace. `Sleepers.run` reports the last request times and the waiting services to the
managers, which decide when to scale (manager/controllers/sleeping.py).
"""

import asyncio
import csv
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import grpc.aio
import structlog
from google.protobuf.duration_pb2 import Duration

from flota.base import conditions
from flota.base.background import until_any_set
from flota.base.conditions import RETRY_TTL, Code
from flota.reverse_proxy.admin import HAProxyError, ask
from flota.reverse_proxy.model import Target
from flota.reverse_proxy.wake_probe import MakeSocket
from flota.specs.routing.reverse_proxy import report_interval
from flota.v1.dispatcher_pb2 import ReportRequestsRequest
from flota.v1.dispatcher_pb2_grpc import SleepingServicesStub

_log = structlog.get_logger("door")
# The socket is abstract, so HAProxy can connect although it runs as a different user, and processes outside its network
# namespace cannot. HAProxy pads abstract names to the maximum length.
_WAKE_SOCKET = b"\0flota-front-door".ljust(108, b"\0")
_MAX_LINE = 256
# Timeout of a report to a manager, and pause before a retry, in seconds.
_LIMIT, _RETRY = 5.0, 0.2


@dataclass(frozen=True)
class Sample:
    """A service's statistics in one HAProxy process: open requests, and seconds since the last one began, if any."""

    open: int
    ago: float | None


class LastRequests:
    """The time of each service's last request, across all processes of HAProxy.

    The class does no I/O. All times are in seconds, and must come from the same clock.
    """

    def __init__(self) -> None:
        self._process = 0
        self._open: set[str] = set()
        self._last: dict[str, float] = {}
        # Replaced processes → services that still had open requests there, such as websockets.
        self._former: dict[int, set[str]] = {}

    def take(self, process: int, samples: Mapping[str, Sample], now: float, alive: Callable[[int], bool]) -> None:
        """Store the statistics of the newest process."""
        if process != self._process:
            if self._open:
                self._former[self._process] = self._open
            self._process = process
        self._former = {id: services for id, services in self._former.items() if alive(id)}
        self._open = {service for service, sample in samples.items() if sample.open}
        for service, sample in samples.items():
            if sample.ago is not None:
                self._last[service] = max(self._last.get(service, 0.0), now - sample.ago)
        for service in self._open.union(*self._former.values()):
            self._last[service] = now
        self._last = {service: at for service, at in self._last.items() if service in samples}

    def since(self, then: Mapping[str, float]) -> dict[str, float]:
        """Return the last request times that are later than those in `then`, by service."""
        return {service: at for service, at in self._last.items() if at > then.get(service, 0.0)}


class Sleepers:
    """Reports the requests of scale-to-zero services. Call `run` once for each session with a manager."""

    def __init__(self, admin: Path, inside: MakeSocket, process: Callable[[], int]) -> None:
        """`admin` is HAProxy's socket. `process` returns the id of its newest process."""
        self._admin, self._inside, self._process = admin, inside, process
        # The service of each backend, and the idle timeout of each service in seconds.
        self._service_of: dict[str, str] = {}
        self._sleep_after: dict[str, float] = {}
        self._requests = LastRequests()
        self._waiting: set[str] = set()
        self._woken = asyncio.Event()
        self._wake_server: tuple[int, asyncio.Server] | None = None

    async def take(self, targets: Iterable[Target], namespace: int) -> None:
        """Set the current routes; `namespace` is HAProxy's."""
        sleepers = [target for target in targets if target.sleep_after]
        self._service_of = {target.backend: target.service_id for target in sleepers}
        sleep_after = {target.service_id: target.sleep_after for target in sleepers}
        if sleep_after != self._sleep_after:
            self._sleep_after = sleep_after
            self._woken.set()
        if not sleepers:
            self.close()
            return
        try:
            await self._listen_for_wakeups(namespace)
        except OSError as error:
            # Continue without the wake-up socket, which other routes do not need. The next update retries.
            _log.warning("requests do not wake services yet", reason=str(error))
            conditions.report(Code.COMPONENT_FAILING, "waking sleeping services", str(error), ttl=RETRY_TTL)

    def close(self) -> None:
        """Close the wake-up socket."""
        if self._wake_server is not None:
            self._wake_server[1].close()
            self._wake_server = None

    async def run(self, channel: grpc.aio.Channel, retired: asyncio.Event) -> None:
        """Report to the managers behind `channel`, until cancelled or `retired`."""
        stub = SleepingServicesStub(channel)
        reported: dict[str, float] = {}
        while not retired.is_set():
            pause = min(map(report_interval, self._sleep_after.values()), default=None)
            await until_any_set(self._woken, retired, limit=pause)
            if retired.is_set():
                # The next session's reporter handles the wake-up.
                return
            self._woken.clear()
            if not self._sleep_after:
                continue
            await self._read_statistics()
            now = asyncio.get_running_loop().time()
            last, waiting = self._requests.since(reported), self._waiting.copy()
            self._waiting.clear()
            report = ReportRequestsRequest()
            for service in last.keys() | waiting:
                ago = Duration()
                ago.FromNanoseconds(int(max(0.0, now - last.get(service, now)) * 1e9))
                report.services.add(service_id=service, ago=ago, waits=service in waiting)
            if not report.services:
                continue
            try:
                await stub.ReportRequests(report, timeout=_LIMIT)
                reported |= last
            except grpc.aio.AioRpcError as error:
                # Waiting requests will notify the worker again, and the next report repeats the last request times.
                _log.debug("cannot report requests to the managers", reason=error.details())
                await asyncio.sleep(_RETRY)

    async def _read_statistics(self) -> None:
        """Read HAProxy's statistics."""
        with suppress(HAProxyError):
            # Backends only.
            answer = await ask(self._admin, "show stat -1 2 -1")
            now = asyncio.get_running_loop().time()
            self._requests.take(self._process(), samples(answer, self._service_of), now, _is_alive)

    async def _listen_for_wakeups(self, namespace: int) -> None:
        if self._wake_server is not None and self._wake_server[0] == namespace:
            return
        if self._wake_server is not None:
            self._wake_server[1].close()
            self._wake_server = None
        server = await asyncio.start_unix_server(
            self._on_wakeup, sock=await self._inside(_wake_listener), limit=_MAX_LINE
        )
        self._wake_server = namespace, server

    async def _on_wakeup(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle a notification from waiting.lua that a backend has a waiting request."""
        with suppress(OSError, ValueError, TimeoutError):
            async with asyncio.timeout(1):
                service = self._service_of.get((await reader.readline()).decode().strip())
            if service is not None:
                self._waiting.add(service)
                self._woken.set()
        writer.close()


def samples(statistics: str, service_of: Mapping[str, str]) -> dict[str, Sample]:
    """Parse the backend rows of HAProxy's `show stat`, and combine them by service."""
    found: dict[str, Sample] = {}
    for row in csv.DictReader(statistics.removeprefix("# ").splitlines()):
        service = service_of.get(row["pxname"])
        if service is None or row["svname"] != "BACKEND":
            continue
        known = found.get(service, Sample(0, None))
        ago = float(row["lastsess"] or -1)
        agos = [one for one in (known.ago, ago) if one is not None and one >= 0]
        found[service] = Sample(known.open + int(row["scur"] or 0), min(agos, default=None))
    return found


def _wake_listener() -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(_WAKE_SOCKET)
        listener.listen()
        listener.setblocking(False)
    except OSError:
        listener.close()
        raise
    return listener


def _is_alive(process: int) -> bool:
    """Whether a process runs: a zombie has no command line."""
    try:
        return bool(Path(f"/proc/{process}/cmdline").read_bytes())
    except OSError:
        return False
