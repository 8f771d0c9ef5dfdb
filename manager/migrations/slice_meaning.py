"""Records what `{{slice X N}}` has meant to each stored service (flota/specs/services/slice_meaning.py)."""

import copy
from collections.abc import Generator
from functools import partial

from flota.manager.clocks.time_slicing import result_of
from flota.manager.operations.admission.slice_meaning import is_unrecorded
from flota.manager.store import Store, Transaction
from flota.specs.services.slice_meaning import of_stored


async def record_slice_meanings(store: Store) -> None:
    """Set `slice_ends` in the services that need it and lack it."""

    def unrecorded() -> Generator[None, None, list[str]]:
        ids = []
        for service in list(store.services):
            if is_unrecorded(service, store):
                ids.append(service.id)
            yield
        return ids

    for service_id in await result_of(unrecorded()):
        await store.update(partial(_record, service_id))


def _record(service_id: str, tx: Transaction) -> None:
    stored = tx.services.get(service_id)
    if stored is not None and not stored.slice_ends:
        changed = copy.deepcopy(stored)
        tasks = tx.tasks.by("service", service_id)
        changed.slice_ends.update(of_stored(stored, tasks, tx.nodes.get, tx.volume_homes, tx.cluster))
        tx.update(changed)
