"""A service before and after a change."""

from typing import NamedTuple

from flota.manager.store import Transaction
from flota.v1.objects_pb2 import Service


class Change(NamedTuple):
    """`before` is None for a creation, and `after` for a removal."""

    before: Service | None
    after: Service | None

    @property
    def name(self) -> str:
        service = self.after or self.before
        assert service is not None
        return service.spec.annotations.name

    @property
    def is_idle(self) -> bool:
        return self.before is not None and self.after is not None and self.before.spec == self.after.spec


def changes_in(tx: Transaction) -> list[Change]:
    """Return the net change of each service that the transaction has written."""
    first: dict[str, Service | None] = {}
    for old, new in tx.writes:
        if isinstance(old, Service):
            if isinstance(new, Service) and new.name_claims != old.name_claims and new.spec == old.spec:
                # Another stack's service has only ceded a name.
                continue
            first.setdefault(old.id, old)
        elif isinstance(new, Service):
            first.setdefault(new.id, None)
    changes = (Change(before, tx.services.get(id)) for id, before in first.items())
    return [change for change in changes if change.before or change.after]
