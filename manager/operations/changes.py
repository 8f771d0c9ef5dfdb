"""Commits the writes that a control loop's decision produces.

A decision function reads the store and returns groups of writes. Each group is atomic, and independent of the others.
`commit` packs groups into transactions and checks that every object is still as the decision saw it. If an object has
changed, the whole transaction is dropped, and the loop recomputes the affected decisions from the current state.
Decisions are level-triggered, so a stale one is never adjusted.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import structlog

from flota.manager.operations.services.rollbacks import is_rolling_back, record_rollback
from flota.manager.store import MAX_CHANGES_PER_TRANSACTION, Store, StoreError, Transaction, View
from flota.manager.store.schema import word_of
from flota.rpc.errors import FlotaError
from flota.v1.objects_pb2 import Network, Node, Service, Task

_log = structlog.get_logger("orchestrator")
# The size limit of a transaction's objects. It is well under the store's limit, to leave space for framing and
# versions.
_MAX_BYTES = 1_000_000

type Writable = Task | Service | Network | Node


class Stale(Exception):
    """An object that a decision depends on has changed since it was read."""


@dataclass(slots=True)
class Group:
    """Writes that are committed atomically. `owner` is the key of the decision, such as a service id."""

    owner: str
    create: list[Task] = field(default_factory=list)
    update: list[Writable] = field(default_factory=list)
    remove: list[Task] = field(default_factory=list)
    # Nodes that must be unchanged for the writes to be valid.
    require: list[Node] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.create) + len(self.update) + len(self.remove) + len(self.require)

    def size(self) -> int:
        """Return the approximate size in bytes."""
        return sum(obj.ByteSize() for obj in (*self.create, *self.update)) + 64 * len(self)


def packed(groups: Iterable[Group]) -> Iterator[list[Group]]:
    """Split the groups, in order, into batches that each fit into one transaction."""
    pack: list[Group] = []
    count = size = 0
    for group in groups:
        length, bytes_ = len(group), group.size()
        # Each rollback also writes an audit record.
        length += sum(isinstance(one, Service) and is_rolling_back(one) for one in group.update)
        if pack and (count + length > MAX_CHANGES_PER_TRANSACTION or size + bytes_ > _MAX_BYTES):
            yield pack
            pack, count, size = [], 0, 0
        pack.append(group)
        count += length
        size += bytes_
    if pack:
        yield pack


def write(tx: Transaction, groups: Iterable[Group]) -> None:
    """Add the groups to a transaction. Raises Stale if an object has changed since the decision."""
    views: dict[str, View[Any]] = {
        "task": tx.tasks, "service": tx.services, "network": tx.networks, "node": tx.nodes
    }  # fmt: skip
    for group in groups:
        for node in group.require:
            there_is = tx.nodes.get(node.id)
            if there_is is None or there_is.meta.version.index != node.meta.version.index:
                raise Stale
            tx.require(node)
        for obj in group.create:
            tx.create(obj)
        for changed in group.update:
            stored = views[word_of(changed)].get(changed.id)
            if stored is None or stored.meta.version.index != changed.meta.version.index:
                raise Stale
            if isinstance(changed, Service):
                record_rollback(tx, stored, changed)
            tx.update(changed)
        for gone in group.remove:
            existing = tx.tasks.get(gone.id)
            if existing is None or existing.meta.version.index != gone.meta.version.index:
                raise Stale
            tx.remove(existing)


async def commit(store: Store, groups: list[Group]) -> tuple[set[str], set[str]]:
    """Commit the groups. Return the owners of uncommitted groups as (stale, failed). All of them must decide again.

    A stale decision depended on an object that has changed. A failed one was rejected by Raft or the store, so an
    immediate retry would not help.
    """
    stale: set[str] = set()
    failed: set[str] = set()
    for pack in packed(groups):
        try:
            await store.update(partial(write, groups=pack))
        except Stale:
            stale |= {group.owner for group in pack}
        except (StoreError, FlotaError) as error:
            _log.warning("cannot commit", reason=str(error), changes=sum(map(len, pack)))
            failed |= {group.owner for group in pack}
    return stale, failed
