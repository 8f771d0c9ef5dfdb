"""Fills in the ids of the secrets and configs that a spec refers to by name."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from flota.client import lookup
from flota.client.errors import Missing
from flota.specs.versions import KINDS, File, first_version_in, full_name, mounted_by, name_of
from flota.v1.specs_pb2 import ServiceSpec

if TYPE_CHECKING:
    from flota.cli.session import Session


async def fill_in(
    session: Session,
    spec: ServiceSpec,
    before: ServiceSpec | None = None,
    removed: Mapping[str, Collection[str]] | None = None,
) -> None:
    """Point new references to their versions. Raises Missing.

    `removed` has the names and ids that the command removes, as they were typed, for each kind.
    """
    await _resolve_routes(session, spec, before or ServiceSpec())
    for kind in KINDS:
        references = [each for each in getattr(spec.task.container, f"{kind}s") if not getattr(each, f"{kind}_id")]
        find = partial(_added_version, kind=kind, removed=removed[kind] if removed else ())
        versions = await lookup.every(session, find, [getattr(each, f"{kind}_name") for each in references])
        for reference, version in zip(references, versions, strict=True):
            setattr(reference, f"{kind}_id", version.id)
            setattr(reference, f"{kind}_name", full_name(version))


async def _added_version(session: Session, name: str, kind: str, removed: Collection[str]) -> File:
    """Find the current version of a plain name, or the first one if the command removes the current one."""
    find = lookup.secret if kind == "secret" else lookup.config
    current: File = await find(session, name, current=True)
    is_later_version = name_of(current) == name != full_name(current)
    if not is_later_version or {current.id, full_name(current)}.isdisjoint(removed):
        return current
    try:
        first: File = await find(session, name)
    except Missing:
        reason = f"the command removes {full_name(current)}, which is the current one"
        raise Missing(f"{kind} {name} has no first version any more, and {reason}: add one by its number") from None
    return first


async def held_names(session: Session, spec: ServiceSpec, kind: str, names: tuple[str, ...]) -> tuple[str, ...]:
    """Replace each plain name, and each `NAME.1`, with the name of the version that the service mounts."""
    mounted = mounted_by([spec], kind)
    if mounted.issuperset(names):
        return names
    later = await lookup.held_versions(session, kind, mounted)

    def held(name: str) -> str:
        if name in mounted:
            return name
        if name in later:
            return full_name(later[name])
        return first_version_in(name) if first_version_in(name) in mounted else name

    return tuple(map(held, names))


async def _resolve_routes(session: Session, spec: ServiceSpec, before: ServiceSpec) -> None:
    for route in (each for each in spec.routes if each not in before.routes):
        # The leader's error for a missing object names the route.
        with suppress(Missing):
            if route.users_secret:
                secret = await lookup.secret(session, route.users_secret, current=True)
                route.users_secret = secret.spec.annotations.name
            if route.error_page:
                config = await lookup.config(session, route.error_page, current=True)
                route.error_page = config.spec.annotations.name
