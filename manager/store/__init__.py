"""The replicated object store: in-memory tables, transactions as Raft entries, and watches.

`schema` defines the kinds and their indices, and `tables` holds the objects. `transaction` collects a change, and
`store` commits and applies it. `watch` notifies watchers, and `recent_events` keeps events across restarts. A message
returned by the store is shared and immutable: copy it before you change it.
"""

from flota.manager.store.schema import StoreObject
from flota.manager.store.store import (
    MAX_CHANGES_PER_TRANSACTION,
    Conflict,
    LocalProposer,
    NameTaken,
    Proposer,
    Store,
    StoreError,
    TransactionTooLarge,
)
from flota.manager.store.tables import Reader, ReadTables, Table, tasks_of
from flota.manager.store.transaction import Transaction, View
from flota.manager.store.watch import Compacted, Event, WatchClosed, Watcher

__all__ = [
    "MAX_CHANGES_PER_TRANSACTION",
    "Compacted",
    "Conflict",
    "Event",
    "LocalProposer",
    "NameTaken",
    "Proposer",
    "ReadTables",
    "Reader",
    "Store",
    "StoreError",
    "StoreObject",
    "Table",
    "Transaction",
    "TransactionTooLarge",
    "View",
    "WatchClosed",
    "Watcher",
    "tasks_of",
]
