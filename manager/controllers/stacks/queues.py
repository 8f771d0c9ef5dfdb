"""The deploy queue of each stack, which gives clients their turns in the order in which their commands began.

A client joins with a ticket, and polls until the ticket is first and the deploy lock is free. The transaction that
accepts its run removes the ticket. The order is stored, so a new leader keeps it. The times of the polls are not: a new
leader gives every client time to find it.

The leader cannot tell a dead client from one that is reconnecting. A client that stops polling therefore stays in the
queue as absent, and others may overtake it. When it returns, it has its place again, or fails if it was overtaken:
its deploy would replace a newer one.
"""

import copy
import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import takewhile

from flota.manager.clocks.clock import Clock
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.store import Event, Store, Transaction
from flota.rpc.errors import FailedPrecondition, ResourceExhausted
from flota.specs.messages.command_lines import shell_words
from flota.v1.stack_pb2 import DeployQueue
from flota.v1.types_pb2 import NodeRole

# Seconds without a poll after which a client is absent.
LEASE_SECONDS = 5.0
# The same for a client that this leader has not heard from. It may first have to detect that its manager is gone.
FAILOVER_LEASE_SECONDS = 15.0
# Seconds for which a new leader gives out no turn. Commands that began during the election reach it in any order.
SETTLE_SECONDS = 3.0
# Seconds for which an absent client is remembered. A suspended command can return long after any timeout.
ABSENCE_SECONDS = 24 * 3600.0
MAX_WAITERS = 1000


def ahead_of(tables: Store | Transaction, name: str, ticket: str) -> str:
    """Return the first client that is present and ahead of `ticket` in the stack's queue, or "" if there is none."""
    for waiter in _waiters(tables, name):
        if waiter.ticket == ticket:
            break
        if not waiter.absent:
            return waiter.started_by
    return ""


def check_not_overtaken(tables: Store | Transaction, name: str, ticket: str) -> None:
    """Raise FailedPrecondition if a later command has had its turn while this ticket's client was absent."""
    if any(waiter.overtaken and waiter.ticket == ticket for waiter in _waiters(tables, name)):
        raise FailedPrecondition(
            f"a later command took its turn for stack {name} while this one was disconnected or suspended; "
            f"this command changed nothing: check flota stack history {shell_words(name)} before you run it again"
        )


def take_turn(tx: Transaction, name: str, ticket: str) -> None:
    """Remove the ticket of an accepted run, which overtakes all waiters ahead of it. Without a ticket, that is all."""
    waiters = copy.deepcopy(_waiters(tx, name))
    for waiter in takewhile(lambda waiter: waiter.ticket != ticket, waiters):
        waiter.overtaken = True
    _store_waiters(tx, name, [waiter for waiter in waiters if waiter.ticket != ticket])


def _mark_absent(tx: Transaction, name: str, tickets: Collection[str]) -> None:
    waiters = copy.deepcopy(_waiters(tx, name))
    for waiter in waiters:
        waiter.absent |= waiter.ticket in tickets
    _store_waiters(tx, name, waiters)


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
    # False if an earlier leader gave the client its place.
    joined_here: bool = False


class DeployQueues(KeyedController[str]):
    """Orders the queues, and marks clients that have stopped polling as absent. The key is a stack's name."""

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
        """Add the waiter or mark it as present, and order the queue. Raises FailedPrecondition, ResourceExhausted."""
        check_not_overtaken(tx, name, waiter.ticket)
        client = self._clients.get(name, {}).get(waiter.ticket)
        if client is not None and all(other.ticket != waiter.ticket for other in _waiters(tx, name)):
            client.joined_here = True
        waiters = self._ordered(tx, name, waiter)
        if len(waiters) > MAX_WAITERS:
            oldest_absent = next((other for other in waiters if other.absent), None)
            if oldest_absent is None:
                raise ResourceExhausted(f"{MAX_WAITERS:,} deploys already wait for stack {name}: try again later")
            waiters.remove(oldest_absent)
        _store_waiters(tx, name, waiters, new_id)

    def _ordered(self, tables: Store | Transaction, name: str, waiter: DeployQueue.Waiter) -> list[DeployQueue.Waiter]:
        waiters = [waiter if other.ticket == waiter.ticket else other for other in _waiters(tables, name)]
        began_at = self._start_times(name, waiters)
        if waiter.ticket not in began_at:
            waiters.append(waiter)
            client = self._clients.get(name, {}).get(waiter.ticket)
            began_at[waiter.ticket] = client.began_at if client is not None else math.inf
        return sorted(waiters, key=lambda other: began_at[other.ticket])

    def _start_times(self, name: str, waiters: list[DeployQueue.Waiter]) -> dict[str, float]:
        """Return for each ticket when its command began, as far as this leader can tell."""
        clients = self._clients.get(name, {})
        polled: dict[str, float] = {}
        # Keep the order of an earlier leader. A poll that had to wait for this one makes its command seem younger.
        successor = math.inf
        for waiter in reversed(waiters):
            client = clients.get(waiter.ticket)
            if client is None or client.began_at == math.inf:
                continue
            if client.joined_here:
                polled[waiter.ticket] = client.began_at
            else:
                polled[waiter.ticket] = successor = min(successor, client.began_at)
        # A client that has not polled this leader stays behind its predecessor.
        began_at: dict[str, float] = {}
        predecessor = -math.inf
        for waiter in waiters:
            began_at[waiter.ticket] = predecessor = polled.get(waiter.ticket, predecessor)
        return began_at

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

        def lapsed(seconds: float) -> set[str]:
            return {ticket for ticket, client in clients.items() if client.expires_at + seconds <= now}

        def expire(tx: Transaction) -> None:
            remove(tx, key, lapsed(ABSENCE_SECONDS))
            _mark_absent(tx, key, lapsed(0))

        if lapsed(0):
            await self._store.update(expire)
        for ticket in lapsed(0) - {waiter.ticket for waiter in _waiters(self._store, key)}:
            del clients[ticket]
        if not clients:
            del self._clients[key]
            return None
        due = (client.expires_at + (ABSENCE_SECONDS if client.expires_at <= now else 0) for client in clients.values())
        return min(due) - self._clock.now()
