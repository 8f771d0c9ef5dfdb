"""Restores the networks' kernel state after other programs changed it.

    netlink's notices ─┐
    every PERIOD ──────┼──► the node's own namespace: settings, links, addresses, routing rules; after changes, rules
    a refusal ─────────┘    networks' namespaces in turn, so seldom that it costs SHARE of a processor at most

What is missing is put back on the kernel thread; published ports by the next round of the reconciler.
"""

import asyncio
import itertools
import time
from collections.abc import Callable, Iterable
from functools import partial

import structlog

from flota.overlay.errors import OverlayError
from flota.overlay.ingress.loader import Publisher
from flota.overlay.kernel.netlink_monitor import NetlinkMonitor
from flota.overlay.kernel.threads import KernelThread, NamespaceThreads
from flota.overlay.vxlan.segments import Segments
from flota.v1.objects_pb2 import Network

_log = structlog.get_logger("overlay")

# Seconds between two checks without a notification; at least between any two, and as a multiple of the first one's
# duration.
PERIOD = 10.0
_PAUSE = 0.5
_REST = 10
# One check in so many also reads the rules for which no notification came.
_RULES = 12
# Seconds until a network's namespace is looked at again, at least; and what that may cost.
_INSIDE = 60.0
SHARE = 0.0005


class KernelRepair:
    """Owned by one Network, which runs it. `networks` are those that are here; `lost` is called when ports have to be
    published again.
    """

    def __init__(
        self,
        kernel: KernelThread,
        segments: Segments,
        threads: NamespaceThreads,
        publisher: Publisher,
        networks: Callable[[], Iterable[Network]],
        lost: Callable[[], None],
    ) -> None:
        self._kernel = kernel
        self._segments = segments
        self._threads = threads
        self._publisher = publisher
        self._networks = networks
        self._lost = lost
        self._wake = asyncio.Event()
        self._rules = True
        # When each network was looked at last, and how long it took; when the kernel refused something (monotonic).
        self._seen: dict[str, tuple[float, float]] = {}
        self._refused = 0.0
        self._last_error = ""

    def check_now(self) -> None:
        """Look now: the kernel refused something."""
        self._rules = True
        self._refused = time.monotonic()
        self._wake.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        notices = None
        try:
            notices = NetlinkMonitor(self._on_rules, self._wake.set)
        except OSError as error:
            _log.warning(
                "no netlink notifications, changes by other programs are found only every 10 s", reason=str(error)
            )
        try:
            for count in itertools.count():
                self._wake.clear()
                began = time.monotonic()
                await self._check(rules=self._rules or count % _RULES == 0)
                # Other programs may have very many rules, and change them all the time.
                await asyncio.sleep(max(_PAUSE, _REST * (time.monotonic() - began)))
                try:
                    async with asyncio.timeout(PERIOD):
                        await self._wake.wait()
                except TimeoutError:
                    continue
        finally:
            if notices is not None:
                notices.close()

    def _on_rules(self) -> None:
        self._rules = True
        self._wake.set()

    async def _check(self, *, rules: bool) -> None:
        self._rules = not self._segments.is_ready
        if self._rules:
            return
        try:
            exceptions = self._segments.firewall_exceptions
            await self._threads.inside(None, exceptions.repair if rules else exceptions.repair_legacy)
            lost = await self._kernel.call(partial(self._segments.repair, rules=rules))
            if rules:
                lost |= await self._publisher.reread_rules()
            lost |= await self._publisher.addresses_changed()
            networks = list(self._networks())
            self._seen = {network.id: self._seen[network.id] for network in networks if network.id in self._seen}
            for network in networks:
                now = time.monotonic()
                last, took = self._seen.setdefault(network.id, (now, 0.0))
                pause = PERIOD if self._refused > last else max(_INSIDE, took / SHARE)
                if now - last >= pause or self._segments.is_unchecked(network.id):
                    lost |= await self._kernel.call(self._segments.repair_network, network)
                    self._seen[network.id] = now, time.monotonic() - now
            if lost:
                self._lost()
            self._last_error = ""
        except (OverlayError, OSError) as error:
            if str(error) != self._last_error:
                _log.warning("cannot repair networks' kernel state", reason=str(error))
            self._last_error, self._rules = str(error), True
        except Exception:  # noqa: BLE001 - logged; the next repair tries again
            _log.exception("repair of networks' kernel state failed")
