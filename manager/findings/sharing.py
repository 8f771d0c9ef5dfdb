"""Names the services whose routes are closed by a change that ends a sharing."""

from collections.abc import Iterator, Sequence

from flota.manager.operations.admission.change import Change
from flota.manager.operations.admission.routes import catalog_of
from flota.manager.store import Transaction
from flota.specs.access.sharing import shared_with
from flota.specs.findings import Finding
from flota.specs.routing.catalog import Catalog
from flota.specs.routing.resolving import resolve
from flota.specs.versions import File, full_name, kind_of
from flota.v1.objects_pb2 import Config, Secret, Service


def lost_access(tx: Transaction, changes: Sequence[Change]) -> Iterator[Finding]:
    """Check the services in `changes`, and the secrets and configs that `tx` has written."""
    for change in changes:
        if change.before is not None and (loss := _loss(tx, change.before, change.after or Service())):
            yield Finding(f"it is {loss}", service=change.name, key="deploy.labels")
    for old, new in tx.writes:
        if isinstance(old, Secret | Config) and isinstance(new, Secret | Config) and (loss := _loss(tx, old, new)):
            yield Finding(f"{kind_of(old)} {full_name(old)} is {loss}")


def _loss(tx: Transaction, old: Service | File, new: Service | File) -> str:
    """Describe who loses access. Only routes do: a service keeps its hosts, its image and its mounted files."""
    shared = shared_with(old.spec.annotations.labels)
    ended = shared and shared - shared_with(new.spec.annotations.labels)
    if not ended:
        return ""
    others = [service for service in tx.services if service.id != old.id]
    files: list[File] = [*tx.secrets, *tx.configs]
    if isinstance(old, Service):
        before = Catalog.of(tx.clusters, [*others, old], files)
    else:
        before = Catalog.of(tx.clusters, others, [old if file.id == old.id else file for file in files])
    after = catalog_of(tx)
    losers = sorted(other.spec.annotations.name for other in others if _closed(other, after) > _closed(other, before))
    if not losers:
        return ""
    return f"no longer shared with {', '.join(sorted(ended))}, which closes routes of {', '.join(losers)}"


def _closed(service: Service, catalog: Catalog) -> int:
    return sum(bool(route.resolution.closed) for route in resolve(service, catalog))
