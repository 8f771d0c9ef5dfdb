"""Tables of immutable messages with secondary indices.

A table never copies and never changes a message: the writer must not change it after storing it, and a reader must copy
it before changing anything (`CopyFrom`). Reads give lists, so that a caller may write while it walks them.
"""

from collections.abc import Collection, Container, Hashable, Iterable, Iterator
from typing import Protocol

from flota.manager.store.memory_usage import MemoryUsage
from flota.manager.store.schema import Kind, StoreObject
from flota.specs.task_states import TaskKind, of_kinds
from flota.v1.audit_pb2 import AuditPage
from flota.v1.backups_pb2 import BackupStatus, BackupTarget
from flota.v1.objects_pb2 import (
    BindHome,
    Cluster,
    Config,
    Network,
    Node,
    Secret,
    Service,
    ServiceHistory,
    Task,
    VolumeHome,
)
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.stack_pb2 import Stack, StackBatch, StackRun


class Reader[M: StoreObject](Protocol):
    """The read interface of a table, both in the store and within a transaction."""

    def get(self, id: str) -> M | None:
        """The object with this id."""
        ...

    def by_name(self, name: str) -> M | None:
        """The object with this name (names are unique within their kind)."""
        ...

    def by(self, index: str, key: Hashable) -> list[M]:
        """All objects that `index` (see schema.py) finds under `key`."""
        ...

    def keys_in(self, index: str) -> set[Hashable]:
        """The keys under which `index` finds an object."""
        ...

    def by_prefix(self, prefix: str) -> list[M]:
        """All objects whose id begins with `prefix`."""
        ...

    def values(self) -> list[M]:
        """All objects."""
        ...

    def __iter__(self) -> Iterator[M]: ...

    def __len__(self) -> int: ...


class Table[M: StoreObject]:
    """All objects of one kind, by id, by name and by the kind's indices."""

    def __init__(self, kind: Kind) -> None:
        self._kind = kind
        self._objects: dict[str, M] = {}
        self._names: dict[str, M] = {}
        # The indices hold ordered ids, so an update that keeps an object's keys does not touch them.
        self._indices: dict[str, dict[Hashable, dict[str, None]]] = {index: {} for index in kind.indices}
        self._keys_of = kind.keys or (lambda obj: [keys_of(obj) for keys_of in kind.indices.values()])
        # Each object's keys in each index, by id.
        self._keys: dict[str, list[Iterable[Hashable]]] = {}

    def get(self, id: str) -> M | None:
        return self._objects.get(id)

    def by_name(self, name: str) -> M | None:
        return self._names.get(name)

    def by(self, index: str, key: Hashable) -> list[M]:
        found = self._indices[index].get(key)
        return [self._objects[id] for id in found] if found else []

    def keys_in(self, index: str, without: Container[str] = ()) -> set[Hashable]:
        """Return the index's keys, except those that only the objects with the ids in `without` have."""
        return {key for key, ids in self._indices[index].items() if any(id not in without for id in ids)}

    def count(self, index: str, key: Hashable) -> int:
        """Return the number of objects that `by` would return."""
        return len(self._indices[index].get(key, ()))

    def by_prefix(self, prefix: str) -> list[M]:
        return [obj for id, obj in self._objects.items() if id.startswith(prefix)]

    def values(self) -> list[M]:
        return list(self._objects.values())

    def __iter__(self) -> Iterator[M]:
        return iter(list(self._objects.values()))

    def __len__(self) -> int:
        return len(self._objects)

    def put(self, obj: M) -> M | None:
        """Store `obj`, replacing the object with its id; returns what it replaced."""
        id = obj.id
        old = self._objects.get(id)
        keys = self._keys_of(obj)
        old_keys = self._keys.get(id)
        if keys != old_keys:
            self._move(id, old_keys or [()] * len(keys), keys)
            self._keys[id] = keys
        if self._kind.name is not None:
            if old is not None:
                self._names.pop(self._kind.name(old), None)
            if name := self._kind.name(obj):
                self._names[name] = obj
        self._objects[id] = obj
        return old

    def delete(self, id: str) -> M | None:
        """Remove the object with this id; returns it."""
        old = self._objects.pop(id, None)
        if old is None:
            return None
        keys = self._keys.pop(id, [])
        self._move(id, keys, [()] * len(keys))
        if self._kind.name is not None:
            self._names.pop(self._kind.name(old), None)
        return old

    def _move(self, id: str, old_keys: list[Iterable[Hashable]], keys: list[Iterable[Hashable]]) -> None:
        for entries, before, after in zip(self._indices.values(), old_keys, keys, strict=True):
            if before == after:
                continue
            for key in set(before).difference(after):
                self._drop(entries, key, id)
            for key in after:
                entries.setdefault(key, {})[id] = None

    @staticmethod
    def _drop(entries: dict[Hashable, dict[str, None]], key: Hashable, id: str) -> None:
        found = entries[key]
        del found[id]
        if not found:
            del entries[key]


class ReadTables(Protocol):
    """The tables by name; the store and every transaction have them."""

    @property
    def waits_restart_at(self) -> float: ...
    @property
    def memory_usage(self) -> MemoryUsage: ...
    @property
    def nodes(self) -> Reader[Node]: ...
    @property
    def services(self) -> Reader[Service]: ...
    @property
    def tasks(self) -> Reader[Task]: ...
    @property
    def networks(self) -> Reader[Network]: ...
    @property
    def clusters(self) -> Reader[Cluster]: ...
    @property
    def secrets(self) -> Reader[Secret]: ...
    @property
    def configs(self) -> Reader[Config]: ...
    @property
    def histories(self) -> Reader[ServiceHistory]: ...
    @property
    def audits(self) -> Reader[AuditPage]: ...
    @property
    def bind_homes(self) -> Reader[BindHome]: ...
    @property
    def volume_homes(self) -> Reader[VolumeHome]: ...
    @property
    def backup_targets(self) -> Reader[BackupTarget]: ...
    @property
    def backup_statuses(self) -> Reader[BackupStatus]: ...
    @property
    def stacks(self) -> Reader[Stack]: ...
    @property
    def stack_runs(self) -> Reader[StackRun]: ...
    @property
    def stack_batches(self) -> Reader[StackBatch]: ...
    @property
    def rollouts(self) -> Reader[Rollout]: ...


def tasks_of(tables: ReadTables, service_id: str, kinds: Collection[TaskKind]) -> list[Task]:
    """The service's tasks of these kinds, including ended ones."""
    return of_kinds(tables.tasks.by("service", service_id), kinds)
