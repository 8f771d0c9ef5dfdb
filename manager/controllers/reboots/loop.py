"""Reboots queued nodes one at a time. During the maintenance window, it also queues the nodes that need a reboot."""

import asyncio
import copy
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random
from typing import Protocol

import structlog

from flota.manager.access import audit
from flota.manager.clocks.clock import Clock
from flota.manager.controllers.reboots import queue, steps
from flota.manager.controllers.reboots.steps import Action, Situation, Step
from flota.manager.findings.reboots.checks import Facts
from flota.manager.findings.reboots.plan import plan_reboot
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.nodecalls import NodeCalls
from flota.manager.orchestrator.moves.rebalance.after_reboot import has_tasks_to_return
from flota.manager.store import Event, Store, Transaction
from flota.rpc.errors import FailedPrecondition, PermissionDenied, Unavailable
from flota.specs.ids import new_id
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.reboots import DEFAULT_TIMEOUT, in_order, phase_word
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.reboots_pb2 import MaintenancePlan, NodeReboot, RebootRequest, RebootResponse

_log = structlog.get_logger("reboots")
_QUEUE = "queue"
# Seconds between checks of the current node. Polling is used because tasks change too often to watch, and Raft emits no
# events.
_POLL_INTERVAL = 1.0
# The longer interval for checks that run the scheduler, or when a change is unlikely.
_SLOW_POLL_INTERVAL = 5.0
# The longest wait in seconds before the wall clock is read again, since it may be stepped.
_MAX_WINDOW_DELAY = 60.0
# Seconds to wait for the node's reboot command. A retried call waits for the same command instead of rerunning it.
_CALL_TIMEOUT = 5.0


class RebootCall(Protocol):
    """Tells a node to reboot. Raises FailedPrecondition if it cannot, Unavailable if it does not answer."""

    async def __call__(self, node_id: str, request: RebootRequest) -> None: ...


class Leadership(Protocol):
    """The Raft operations that the controller needs."""

    async def transfer_leadership(self) -> None: ...


async def call_node(calls: NodeCalls, node_id: str, request: RebootRequest) -> None:
    """The RebootCall for real nodes."""
    try:
        await calls.ask(node_id, "/flota.v1.NodeReboots/Reboot", request, RebootResponse)
    except PermissionDenied:
        raise FailedPrecondition("its release of flota cannot reboot on request") from None


class Reboots(KeyedController[str]):
    """The reboot controller. It has a single key, so it never handles two nodes at the same time."""

    name = "reboots"
    kinds = ("node", "cluster")
    batch_delay = 0.1
    retry_delays = 0.5, _SLOW_POLL_INTERVAL

    def __init__(
        self, store: Store, clock: Clock, rng: Random, facts: Callable[[], Facts], raft: Leadership, call: RebootCall
    ) -> None:
        super().__init__(store, clock)
        self._rng, self._facts, self._raft, self._call = rng, facts, raft, call
        self._leads_since = 0.0

    async def run(self) -> None:
        """Runs until cancelled."""
        self._leads_since = self._clock.now()
        await super().run()

    def _all_keys(self) -> list[str]:
        return [_QUEUE]

    def _keys_of(self, event: Event) -> Iterator[str]:
        obj, old = event.object, event.old
        if isinstance(obj, Node) and (obj.reboot.phase or obj.description.reboot_required):
            yield _QUEUE
        if isinstance(obj, Cluster) and isinstance(old, Cluster) and obj.spec != old.spec:
            yield _QUEUE

    async def _reconcile(self, key: str) -> float | None:
        await self._store.update(self._tend_queue)
        if (node := queue.current(self._store)) is not None:
            needs_plan = steps.needs_plan(node, self._store)
            await self._advance(node, needs_plan)
            is_slow = needs_plan or node.reboot.phase == NodeReboot.PHASE_FAILED
            return _SLOW_POLL_INTERVAL if is_slow else _POLL_INTERVAL
        now = self._clock.now()
        opens = queue.next_window(self._store, now)
        return None if opens is None else min(opens - now, _MAX_WINDOW_DELAY)

    def _tend_queue(self, tx: Transaction) -> None:
        """Make at most one change to the queue, apart from the steps of the reboot in progress.

        The resulting store event triggers the next call.
        """
        now, current, waiting = self._clock.now(), queue.current(tx), queue.waiting(tx)
        if cleared := [node for node in tx.nodes if node.reboot.flag_survived and not node.description.reboot_required]:
            entry = copy.deepcopy(cleared[0].reboot)
            entry.flag_survived = False
            queue.write(tx, cleared[0], entry)
        elif current is not None:
            if current.reboot.phase == NodeReboot.PHASE_FAILED:
                # Skip the waiting nodes. Otherwise they would reboot at whatever hour the failed node returns.
                why = f"the reboot of {node_name(current)} has failed"
                for node in queue.first_batch(waiting):
                    queue.write(tx, node, queue.in_phase(node.reboot, NodeReboot.PHASE_SKIPPED, now, why))
        elif waiting:
            queue.write(tx, waiting[0], queue.in_phase(waiting[0].reboot, NodeReboot.PHASE_CHECKING, now))
            # Require the other waiting nodes to be unchanged. An abandoned transaction may still commit and start the
            # reboot of one of them.
            for node in waiting[1:]:
                tx.require(node)
        elif due := queue.due_in_window(tx, now):
            self._fill_window(tx, due, now)

    def _fill_window(self, tx: Transaction, due: list[Node], now: float) -> None:
        leader = next((member.node_id for member in self._facts().members if member.leader), "")
        nodes = queue.first_batch(in_order(due, leader))
        request = NodeReboot(request=self._store.index + 1, unattended=True)
        request.timeout.seconds = DEFAULT_TIMEOUT
        queue.enqueue(tx, enumerate(nodes), request, now)
        audit.write_own(tx, new_id(self._rng), audit.Action("RebootNodes", ", ".join(map(node_name, nodes))), now)

    async def _advance(self, node: Node, needs_plan: bool) -> None:
        plan: MaintenancePlan | None = None
        if needs_plan:
            plan = await plan_reboot(self._store, self._clock, node, self._facts(), unattended=node.reboot.unattended)
        to_return: bool | None = None
        if steps.may_take_tasks_back(node.reboot, self._clock.now()):
            to_return = await has_tasks_to_return(node, self._store, self._clock.now())

        def change(tx: Transaction) -> Step | None:
            stored = tx.nodes.get(node.id)
            if stored is None or stored.reboot != node.reboot:
                return None
            at = Situation(tx, self._facts(), self._clock.now(), self._leads_since, self._store.index, to_return)
            step = steps.decide(stored, at, plan)
            queue.write(tx, stored, step.entry)
            return step

        if (step := await self._store.update(change)) is None:
            return
        if step.entry.phase != node.reboot.phase:
            _log.info("reboot", node=node_name(node), phase=phase_word(step.entry), reason=step.entry.message)
        if step.action == Action.TRANSFER_LEADERSHIP:
            await self._raft.transfer_leadership()
        elif step.action == Action.REBOOT:
            await self._reboot(node.id, step.entry)

    async def _reboot(self, node_id: str, entry: NodeReboot) -> None:
        try:
            # A node that shuts down need not answer.
            with suppress(TimeoutError, Unavailable):
                async with asyncio.timeout(_CALL_TIMEOUT):
                    await self._call(node_id, RebootRequest(boot_id=entry.boot_id, request=entry.request))
        except FailedPrecondition as error:
            failed = queue.in_phase(entry, NodeReboot.PHASE_FAILED, self._clock.now(), str(error)[:500])

            def fail(tx: Transaction) -> None:
                if (stored := tx.nodes.get(node_id)) is not None and stored.reboot == entry:
                    queue.write(tx, stored, failed)

            await self._store.update(fail)
