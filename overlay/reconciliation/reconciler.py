"""Reconciles the kernel with the desired state, in one background task for all networks of the node.

    touch ──► dirty networks ──► iteration ─┬► kernel thread: the ingress network, tunnels, forwarding entries
                    ▲                       └► nftables threads: policies, virtual addresses, published ports
                    └── refused by the kernel (retried), or deferred (reload_pacing.QUIET)

Changes that arrive during an iteration are handled by the next one. `in_force` counts iterations, because a node may
acknowledge a task's withdrawal only when its kernel no longer routes to the task. Only `withdrawn` changes rules
outside an iteration.

This module decides neither the desired state (desired/node_state.py) nor which tasks are attached.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import contextmanager
from functools import cache

from flota.base.background import wait_at_most
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.errors import OverlayError
from flota.overlay.ingress.loader import Publisher
from flota.overlay.kernel.refused_changes import Attempt, applying
from flota.overlay.kernel.threads import KernelThread
from flota.overlay.load_balancing.loader import Balancer
from flota.overlay.load_balancing.reload_pacing import QUIET, Growth, rest_after
from flota.overlay.load_balancing.waiting_flows import WaitingFlows
from flota.overlay.policy.loader import Policies
from flota.overlay.tasks.segments import Segments, Uplinks
from flota.overlay.wireguard.encryption import Encryption

# Seconds after which a refused change is tried again.
_RETRY = 1.0
# Seconds for which a DNS answer waits for the rules that it needs.
_LOOKUP_TIMEOUT = 0.5


class Reconciler:
    """Applies the desired state to the kernel. Owned and run by one Network. Call all methods on the event loop."""

    def __init__(
        self,
        wanted: DesiredState,
        encryption: Encryption,
        kernel: KernelThread,
        segments: Segments,
        balancer: Balancer,
        publisher: Publisher,
        policies: Policies,
        waiting_flows: WaitingFlows,
    ) -> None:
        """`segments` are only ever used on the thread `kernel`."""
        self._wanted = wanted
        self._encryption = encryption
        self._kernel = kernel
        self._segments = segments
        self._balancer = balancer
        self._publisher = publisher
        self._policies = policies
        self._waiting_flows = waiting_flows
        self._held: set[str] = set()
        self._dirty: set[str] = set()
        # The tasks whose last update of virtual addresses failed.
        self._failing: set[str] = set()
        self._wake = asyncio.Event()
        # Networks whose rule updates are deferred, their pacing state, and the timer that ends the delay.
        self._waiting: set[str] = set()
        self._growth: dict[str, Growth] = {}
        self._paced: asyncio.TimerHandle | None = None
        self._rest = 0.0
        self._idle = asyncio.Event()
        self._idle.set()
        # The number of finished iterations, whether one is running, and the condition that signals its end.
        self._rounds = 0
        self._in_round = False
        self._round_over = asyncio.Condition()
        # Held while the rules are updated to the current desired state.
        self._rules = asyncio.Lock()
        # Called when the kernel refuses a change, which may mean that another program removed flota's links or rules.
        self.on_refusal: Callable[[], None] = lambda: None

    def touch(self, networks: Iterable[str]) -> None:
        """Schedule these networks for reconciliation."""
        self._dirty.update(networks)
        self._idle.clear()
        self._wake.set()

    async def settled(self) -> None:
        """Wait until no work is pending or deferred. Does not wait for the retries of refused changes."""
        await self._idle.wait()

    async def in_force(self) -> None:
        """Wait until the kernel has accepted or refused all changes scheduled by `touch`, except deferred ones."""
        # Wait for the running iteration, and for the next one if it is already requested.
        wanted = self._rounds + self._in_round + self._wake.is_set()
        async with self._round_over:
            await self._round_over.wait_for(lambda: self._rounds >= wanted)

    async def route_to_starting(self, task_id: str, name: str, addresses: frozenset[str]) -> None:
        """Let a local task reach the starting tasks whose hostname it has looked up, and wait for its rules."""
        if (task := self._wanted.tasks.get(task_id)) is None:
            return
        if self._wanted.note_lookup(task_id, name, addresses):
            self.touch(attachment.network_id for attachment in task.networks)
        await wait_at_most(_LOOKUP_TIMEOUT, self.in_force())

    async def withdrawn(self) -> None:
        """Wait until the kernel no longer sends connections to the tasks withdrawn so far.

        This updates the rules immediately, because an iteration would first handle links and forwarding entries, and
        would wait for the namespaces of starting tasks.
        """
        if self._wanted.model.complete:
            # The managers also wait for this policy update before they start a new client task.
            await self._policies.follow(self._wanted.in_use())
        if not await self._withdraw():
            await self.in_force()

    async def _withdraw(self) -> bool:
        """Remove unwanted backends from the rules. Returns False if a full iteration is needed."""
        if not self._wanted.model.complete:
            return False
        async with self._rules:
            balances = self._wanted.balances(self._wanted.in_use())
            tasks = {
                task_id: self._wanted.balance_of(task_id, networks, balances)
                for task_id, networks in self._wanted.networks_by_task().items()
            }
            results = await asyncio.gather(
                self._balancer.withdraw(tasks), self._publisher.withdraw(self._wanted.mesh()), return_exceptions=True
            )
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, OverlayError | OSError):
                raise result
        return all(result is True for result in results)

    async def release_ingress(self) -> None:
        """Release the ingress network, because the node no longer serves published ports."""
        await self._kernel.call(self._segments.hold, {}, {})
        self._held = set()

    async def run(self) -> None:
        """Reconcile until cancelled. Unexpected exceptions propagate."""
        try:
            while True:
                await self._wake.wait()
                self._wake.clear()
                self._in_round = True
                dirty, self._dirty = self._dirty, set()
                refused = await self._round(dirty)
                if refused:
                    asyncio.get_running_loop().call_later(_RETRY, self.touch, refused)
                self._in_round = False
                self._rounds += 1
                async with self._round_over:
                    self._round_over.notify_all()
                if not self._wake.is_set() and self._paced is None:
                    self._idle.set()
                rest, self._rest = self._rest, 0.0
                if rest and self._wake.is_set():
                    await asyncio.sleep(rest)
        finally:
            if self._paced is not None:
                self._paced.cancel()

    async def _round(self, dirty: set[str]) -> set[str]:
        """Reconcile the `dirty` networks, and return those for which the kernel refused a change."""
        # Until a manager has sent assignments the model is empty, so the entries from before a restart stay.
        if not self._wanted.model.complete:
            return set()
        refused: set[str] = set()
        refused |= await self._policies.follow(dirty)
        refused |= await self._hold(dirty)
        networks = dirty & self._wanted.in_use()
        refused |= await self._encryption.follow(dirty, self._wanted.in_use())
        for network_id in networks:
            refused |= await self._program_network(network_id)
        ways = None
        if self._wanted.ingress() or not self._publisher.is_idle():
            ways = await self._kernel.call(self._segments.uplinks)
        async with self._rules:
            passed_over = {network_id: self._wanted.passed_over(network_id) for network_id in networks}
            # Run both concurrently: they use different namespaces, and the kernel is slow for each.
            refused.update(*await asyncio.gather(self._program_balance(networks), self._publish(dirty, ways)))
        for network_id in networks - refused:
            with self._applying("waiting connections") as attempt:
                await self._waiting_flows.free(network_id, passed_over[network_id])
            if attempt.failed:
                refused.add(network_id)
        return refused

    async def _hold(self, dirty: set[str]) -> set[str]:
        """Create or release the ingress network. Returns `dirty` if the kernel refused."""
        networks = self._wanted.ingress()
        if networks.keys() == self._held:
            return set()
        forwardings = {network_id: self._wanted.forwarding(network_id) for network_id in networks}
        with self._applying("the ingress network") as attempt:
            await self._kernel.call(self._segments.hold, networks, forwardings)
            self._held = set(networks)
        return dirty if attempt.failed else set()

    async def _program_network(self, network_id: str) -> set[str]:
        """Apply the subnets and forwarding entries of one network. Returns its id if the kernel refused."""
        network = self._wanted.model.networks.get(network_id)
        name = network.spec.annotations.name if network is not None else network_id
        # Apply subnets first: the kernel refuses a route via an address that a former gateway still holds.
        with self._applying(f"the subnets of network {name}") as subnets:
            if network is not None and (len(network.ipam) > 1 or network.renumbering):
                await self._kernel.call(self._segments.widen, network, self._wanted.tasks_on(network_id))
        with self._applying(f"network {name}") as entries:
            await self._kernel.call(self._segments.program, network_id, self._wanted.forwarding(network_id))
        return {network_id} if subnets.failed or entries.failed else set()

    async def _program_balance(self, networks: Set[str]) -> set[str]:
        """Update the virtual addresses of all tasks on `networks`. Returns the networks of the failed updates."""
        balances = self._wanted.balances(self._wanted.in_use())
        now = asyncio.get_running_loop().time()
        growth = {one: self._growth.get(one) or Growth() for one in balances}
        self._growth = growth
        # A network's last task may have been removed since the iteration began.
        dirty = networks & balances.keys()
        for one in dirty:
            growth[one].note(balances[one][0], now)
        grow = {one for one in dirty if growth[one].goes_on}
        self._waiting |= grow
        paths = cache(self._wanted.paths)
        updates = {}
        for task_id, on in self._wanted.networks_by_task().items():
            if not on & dirty:
                continue
            is_deferred = all(growth[one].is_all for one in on & dirty) and self._balancer.is_checked(task_id)
            if is_deferred and not self._wanted.starting_backends(task_id, on):
                continue
            wanted = self._wanted.balance_of(task_id, on, balances)
            if on & dirty <= grow and self._balancer.may_wait(task_id, wanted):
                continue
            if not self._balancer.is_current(task_id, wanted, paths(on)):
                updates[task_id] = wanted, paths(on)
        if self._waiting and self._paced is None:
            self._paced = asyncio.get_running_loop().call_later(QUIET, self._end_wait)
        errors = await self._balancer.update(updates)
        self._rest = rest_after(len(updates))
        refused: set[str] = set()
        # A task that was detached meanwhile has no namespace to change.
        for task_id in (errors.keys() | (self._failing & updates.keys())) & self._wanted.tasks.keys():
            with self._applying(f"the virtual addresses in task {task_id}"):
                if task_id in errors:
                    refused.update(attachment.network_id for attachment in self._wanted.tasks[task_id].networks)
                    raise errors[task_id]
        self._failing = (self._failing - updates.keys() | errors.keys()) & self._wanted.tasks.keys()
        return refused

    async def _publish(self, dirty: set[str], ways: Uplinks | None) -> set[str]:
        """Update the published ports, unless `ways` is None. Returns `dirty` if the kernel refused."""
        if ways is None:
            return set()
        with self._applying("published ports") as attempt:
            await self._publisher.update(self._wanted.mesh(), ways, self._wanted)
        return dirty if attempt.failed else set()

    @contextmanager
    def _applying(self, subject: str) -> Iterator[Attempt]:
        with applying(subject) as attempt:
            yield attempt
        if attempt.failed:
            self.on_refusal()

    def _end_wait(self) -> None:
        waiting, self._waiting, self._paced = self._waiting, set(), None
        self.touch(waiting)
