"""The deploy queue of each stack, which gives clients their turns in the order in which their commands began.

A client joins with a ticket, and polls until the ticket is first and the deploy lock is free. The transaction that
accepts its run removes the ticket. The order is stored, so a new leader keeps it. The times of the polls are not: a new
leader gives every client time to find it.
"""

import copy
import math
from collections.abc import Iterable
from dataclasses import dataclass

from flota.manager.clock import Clock
from flota.manager.keyed_controller import KeyedController
from flota.manager.store import Event, Store, Transaction
from flota.rpc.errors import ResourceExhausted
from flota.v1.stack_pb2 import DeployQueue
from flota.v1.types_pb2 import NodeRole

# Seconds without a poll after which a client loses its place.
LEASE_SECONDS = 5.0
# The same for a client that this leader has not heard from. It may first have to detect that its manager is gone.
FAILOVER_LEASE_SECONDS = 15.0
# Seconds for which a new leader gives out no turn. Commands that began during the election reach it in any order.
SETTLE_SECONDS = 3.0
MAX_WAITERS = 1000


def ahead_of(tables: Store | Transaction, name: str, ticket: str) -> str:
    """Return who is first in the stack's queue, or "" if that is `ticket` or the queue is empty."""
    first = next(iter(_waiters(tables, name)), None)
    return first.started_by if first is not None and first.ticket != ticket else ""


def remove(tx: Transaction, name: str, tickets: Iterable[str]) -> None:
    """Take tickets out of the stack's queue."""
    leaving = set(tickets)
    _store_waiters(tx, name, [waiter for waiter in _waiters(tx, name) if waiter.ticket not in leaving])


def _waiters(tables: Store | Transaction, name: str) -> list[DeployQueue.Waiter]:
    queue = tables.table(DeployQueue).by_name(name)
    return list(queue.waiters) if queue is not None else []


def _store_waiters(tx: Transaction, name: str, waiters: list[DeployQueue.Waiter], new_id: str = "") -> None:
    stored = tx.table(DeployQueue).by_name(name)
    if stored is None:
        if waiters:
            tx.create(DeployQueue(id=new_id, stack=name, waiters=waiters))
    elif not waiters:
        tx.remove(stored)
    elif waiters != list(stored.waiters):
        tx.update(DeployQueue(id=stored.id, meta=copy.deepcopy(stored.meta), stack=name, waiters=waiters))


@dataclass
class _Client:
    """What this leader knows of a ticket's client. The times are those of its clock."""

    expires_at: float
    # A request's delay makes the command seem younger, so this is the earliest time that any poll has implied.
    began_at: float = math.inf


class DeployQueues(KeyedController[str]):
    """Orders the queues, and removes the tickets of clients that have stopped polling. The key is a stack's name."""

    name = "deploy queues"
    kinds = ("deploy_queue",)

    def __init__(self, store: Store, clock: Clock) -> None:
        super().__init__(store, clock)
        # By stack, and then by ticket.
        self._clients: dict[str, dict[str, _Client]] = {}
        self._settled_at: float | None = None

    async def run(self) -> None:
        """Runs until cancelled."""
        self._settled_at = self._clock.now() + self._settle_time()
        try:
            await super().run()
        finally:
            self._clients, self._settled_at = {}, None

    def _settle_time(self) -> float:
        return SETTLE_SECONDS if self._store.nodes.count("role", NodeRole.NODE_ROLE_MANAGER) > 1 else 0.0

    def has_settled(self) -> bool:
        """Whether this leader has led for long enough to give out turns."""
        if self._settled_at is None:
            # A new leader answers calls before its loops have started.
            self._settled_at = self._clock.now() + self._settle_time()
        return self._clock.now() >= self._settled_at

    def renew(self, name: str, ticket: str, waited: float) -> None:
        """Record a poll by a client whose command began `waited` seconds ago."""
        now = self._clock.now()
        client = self._clients.setdefault(name, {}).setdefault(ticket, _Client(now))
        client.expires_at = now + LEASE_SECONDS
        client.began_at = min(client.began_at, now - waited)
        self.enqueue(name, LEASE_SECONDS)

    def has_placed(self, name: str, waiter: DeployQueue.Waiter) -> bool:
        """Whether `place` would change nothing."""
        return self._ordered(self._store, name, waiter) == _waiters(self._store, name)

    def place(self, tx: Transaction, name: str, waiter: DeployQueue.Waiter, new_id: str) -> None:
        """Add the waiter if it is new, and put the queue in order. Raises ResourceExhausted."""
        waiters = self._ordered(tx, name, waiter)
        if len(waiters) > MAX_WAITERS:
            raise ResourceExhausted(f"{MAX_WAITERS:,} deploys already wait for stack {name}: try again later")
        _store_waiters(tx, name, waiters, new_id)

    def _ordered(self, tables: Store | Transaction, name: str, waiter: DeployQueue.Waiter) -> list[DeployQueue.Waiter]:
        waiters = _waiters(tables, name)
        if all(other.ticket != waiter.ticket for other in waiters):
            waiters.append(waiter)
        clients = self._clients.get(name, {})
        began_at: dict[str, float] = {}
        previous = -math.inf
        for other in waiters:
            # A client that has not polled this leader stays behind its predecessor.
            if other.ticket in clients and clients[other.ticket].began_at < math.inf:
                previous = clients[other.ticket].began_at
            began_at[other.ticket] = previous
        return sorted(waiters, key=lambda other: began_at[other.ticket])

    def _all_keys(self) -> list[str]:
        return [queue.stack for queue in self._store.table(DeployQueue)]

    def _keys_of(self, event: Event) -> list[str]:
        return [event.object.stack] if isinstance(event.object, DeployQueue) else []

    def _describe(self, key: str) -> str:
        return f"stack {key}"

    async def _reconcile(self, key: str) -> float | None:
        now, clients = self._clock.now(), self._clients.setdefault(key, {})
        for waiter in _waiters(self._store, key):
            clients.setdefault(waiter.ticket, _Client(now + FAILOVER_LEASE_SECONDS))

        def expired() -> list[str]:
            return [ticket for ticket, client in clients.items() if client.expires_at <= now]

        if expired():
            await self._store.update(lambda tx: remove(tx, key, expired()))
        for ticket in expired():
            del clients[ticket]
        if not clients:
            del self._clients[key]
            return None
        return min(client.expires_at for client in clients.values()) - self._clock.now()
