"""Restores the networks' kernel state after other programs have changed it.

A check runs after a netlink notification, after a kernel error, and every PERIOD. It covers the settings, links,
addresses and routing rules of the node's own namespace, and the nftables rules after a ruleset change. The networks'
namespaces are checked in turn, rarely enough to use at most SHARE of a CPU.

Missing state is restored on the kernel thread. Published ports are restored by the reconciler's next iteration.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import structlog

from flota.overlay.ingress.loader import Publisher
from flota.overlay.kernel.netlink_monitor import NetlinkMonitor
from flota.overlay.kernel.refused_changes import applying
from flota.overlay.kernel.threads import KernelThread, NamespaceThreads
from flota.overlay.tasks.segments import Segments
from flota.v1.objects_pb2 import Network

_log = structlog.get_logger("overlay")

# Without notifications, a check runs every PERIOD seconds. The pause after a check is _REST times the check's duration,
# but at least _PAUSE seconds.
PERIOD = 10.0
_PAUSE = 0.5
_REST = 10
# Every this many checks, read the nftables rules even without a notification.
_RULES = 12
# Each network's namespace is checked every _INSIDE seconds, or less often if that would use more than SHARE of a CPU.
_INSIDE = 60.0
SHARE = 0.0005


class KernelRepair:
    """The loop that checks and repairs kernel state. Owned and run by one Network.

    `networks` returns this node's networks. `lost` is called when ports have to be published again.
    """

    def __init__(
        self,
        kernel: KernelThread,
        segments: Segments,
        threads: NamespaceThreads,
        publisher: Publisher,
        networks: Callable[[], Iterable[Network]],
        lost: Callable[[], None],
        follow_mtu: Callable[[], Awaitable[None]],
    ) -> None:
        self._kernel = kernel
        self._segments = segments
        self._threads = threads
        self._publisher = publisher
        self._networks = networks
        self._lost = lost
        self._follow_mtu = follow_mtu
        self._wake = asyncio.Event()
        self._rules = True
        # The time and duration of each network's last check, and the time of the last kernel error (monotonic).
        self._seen: dict[str, tuple[float, float]] = {}
        self._refused = 0.0
        # The networks whose last repair failed.
        self._failing: set[str] = set()
        # Called after each check of the node's firewalls.
        self.on_firewalls_read: Callable[[], None] = lambda: None

    def check_now(self) -> None:
        """Trigger a check now, because the kernel has refused a change."""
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
        await self._publisher.repair_admission(rules=rules)
        exceptions = self._segments.firewall_exceptions
        with applying("its exceptions in other firewalls") as firewalls:
            await self._threads.inside(None, exceptions.repair if rules else exceptions.repair_legacy)
        self.on_firewalls_read()
        # After a partial repair, ports may have to be published again.
        lost = True
        with applying("its own interfaces and firewall rules") as node:
            lost = await self._kernel.call(partial(self._segments.repair, rules=rules))
            lost |= rules and await self._publisher.reread_rules()
            lost |= await self._publisher.addresses_changed()
            lost |= await self._publisher.listeners_changed()
            await self._follow_mtu()
        self._rules |= firewalls.failed or node.failed
        if await self._check_networks() or lost:
            self._lost()

    async def _check_networks(self) -> bool:
        """Repair the networks whose check is due. Returns whether ports have to be published again."""
        networks, lost = self._networks_by_id(), False
        self._seen = {network_id: self._seen[network_id] for network_id in networks if network_id in self._seen}
        self._failing &= self._seen.keys()
        for network_id in list(networks):
            if (network := networks.get(network_id)) is None:
                continue
            now = time.monotonic()
            last, took = self._seen.setdefault(network.id, (now, 0.0))
            pause = PERIOD if self._refused > last or network.id in self._failing else max(_INSIDE, took / SHARE)
            if now - last >= pause or self._segments.is_unchecked(network.id):
                with applying(f"the repair of network {network.spec.annotations.name}") as attempt:
                    lost |= await self._kernel.call(self._segments.repair_network, network)
                self._seen[network.id] = now, time.monotonic() - now
                (self._failing.add if attempt.failed else self._failing.discard)(network.id)
                # A network may have changed meanwhile. A repair by its former version would undo that change.
                networks = self._networks_by_id()
        return lost

    def _networks_by_id(self) -> dict[str, Network]:
        return {network.id: network for network in self._networks()}
