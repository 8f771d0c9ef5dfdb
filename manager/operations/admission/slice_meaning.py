"""Records what `{{slice X N}}` means to a service that begins to use it (flota/specs/services/slice_meaning.py)."""

from flota.manager.store import ReadTables, Transaction
from flota.specs.services import slice_meaning
from flota.v1.objects_pb2 import Service


def record_slice_meaning(tx: Transaction, service: Service) -> None:
    """Set `slice_ends` in a new or changed service, if it needs that."""
    if is_unrecorded(service, tx):
        service.slice_ends.update(slice_meaning.of_new(service, tx.volume_homes))


def is_unrecorded(service: Service, tables: ReadTables) -> bool:
    """Whether the service has a template whose meaning has yet to be recorded."""
    return slice_meaning.is_unrecorded(service, lambda id: tables.secrets.get(id) or tables.configs.get(id))
