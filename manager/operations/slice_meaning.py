"""Records what `{{slice X N}}` means to each service that uses it (flota/specs/services/slice_meaning.py)."""

import copy
from collections.abc import Generator, Mapping
from functools import partial

from flota.manager.store import ReadTables, Store, Transaction
from flota.manager.time_slicing import result_of
from flota.specs.services import slice_meaning
from flota.v1.objects_pb2 import Service


def record_slice_meaning(tx: Transaction, service: Service, stored: Service | None) -> None:
    """Set `slice_ends` in a new or changed service, if it needs that."""
    if stored is not None and _is_unrecorded(stored, tx):
        service.slice_ends.update(_of_stored(stored, tx))
    elif _is_unrecorded(service, tx):
        service.slice_ends.update(slice_meaning.of_new(service, tx.volume_homes))


async def record_stored_meanings(store: Store) -> None:
    """Set `slice_ends` in the services of earlier releases. A leader does this before it creates any task."""

    def unrecorded() -> Generator[None, None, list[str]]:
        ids = []
        for service in list(store.services):
            if _is_unrecorded(service, store):
                ids.append(service.id)
            yield
        return ids

    for service_id in await result_of(unrecorded()):
        await store.update(partial(_record, service_id))


def _record(service_id: str, tx: Transaction) -> None:
    stored = tx.services.get(service_id)
    if stored is not None and not stored.slice_ends:
        changed = copy.deepcopy(stored)
        changed.slice_ends.update(_of_stored(stored, tx))
        tx.update(changed)


def _is_unrecorded(service: Service, tables: ReadTables) -> bool:
    return slice_meaning.is_unrecorded(service, lambda id: tables.secrets.get(id) or tables.configs.get(id))


def _of_stored(service: Service, tx: Transaction) -> Mapping[str, bool]:
    tasks = tx.tasks.by("service", service.id)
    return slice_meaning.of_stored(service, tasks, tx.nodes.get, tx.volume_homes, tx.cluster)
