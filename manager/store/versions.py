"""Looks up the versions of secrets and configs in the store, by the rules of flota/specs/versions.py."""

from flota.manager.store.tables import Reader, ReadTables
from flota.specs import versions
from flota.specs.versions import File
from flota.v1.objects_pb2 import Config, Secret


def table_of(tables: ReadTables, kind: str) -> Reader[Secret] | Reader[Config]:
    return tables.secrets if kind == "secret" else tables.configs


def family_of(tables: ReadTables, kind: str, name: str) -> list[File]:
    """Return the versions of a plain name, the newest first."""
    table = table_of(tables, kind)
    candidates: list[File | None] = [table.by_name(name), *table.by("version_of", name)]
    return versions.family(name, filter(None, candidates))


def current_version(tables: ReadTables, kind: str, name: str) -> File | None:
    """Return the version that a new reference to `name` gets. The name of a numbered version means that version."""
    family = family_of(tables, kind, name)
    if len(family) < 2:
        return family[0] if family else _numbered_version(tables, kind, name)
    stack = versions.owner_of(family[0])
    services = tables.services.by("stack", stack) if stack and not versions.is_activated(family) else []
    return versions.current(family, versions.mounted_by((service.spec for service in services), kind))


def _numbered_version(tables: ReadTables, kind: str, name: str) -> File | None:
    table = table_of(tables, kind)
    if (exact := table.by_name(name)) is not None:
        return exact
    first = table.by_name(versions.first_version_in(name))
    return first if first is not None and versions.number_of(first) == 1 else None


def secret_in_effect(tables: ReadTables, name: str) -> Secret | None:
    """Return the secret for a consumer that looks its name up at each use."""
    if not name:
        return None
    candidates = [tables.secrets.by_name(name), *tables.secrets.by("version_of", name)]
    return versions.in_effect(name, list(filter(None, candidates)))


def secrets_for(tables: ReadTables, purpose: str) -> list[Secret]:
    """Return the secrets that take effect through the reverse proxy's label, without replaced versions."""
    return versions.without_replaced(tables.secrets.by("purpose", purpose))
