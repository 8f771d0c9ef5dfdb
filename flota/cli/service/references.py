"""Fills in the ids of the secrets and configs that a spec refers to by name."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from flota.client import lookup
from flota.client.errors import Missing
from flota.specs.versions import full_name, mounted_by
from flota.v1.specs_pb2 import ServiceSpec

if TYPE_CHECKING:
    from flota.cli.session import Session


async def fill_in(session: Session, spec: ServiceSpec, before: ServiceSpec | None = None) -> None:
    """Point new references to their current versions. Raises CommandFailed for a missing secret or config."""
    await _resolve_routes(session, spec, before or ServiceSpec())
    container = spec.task.container
    secrets = [each for each in container.secrets if not each.secret_id]
    if secrets:
        found_secrets = await lookup.every(
            session, partial(lookup.secret, current=True), [each.secret_name for each in secrets]
        )
        for reference, secret in zip(secrets, found_secrets, strict=True):
            reference.secret_id, reference.secret_name = secret.id, secret.spec.annotations.name
    configs = [each for each in container.configs if not each.config_id]
    if configs:
        found_configs = await lookup.every(
            session, partial(lookup.config, current=True), [each.config_name for each in configs]
        )
        for config_reference, config in zip(configs, found_configs, strict=True):
            config_reference.config_id, config_reference.config_name = config.id, config.spec.annotations.name


async def held_names(session: Session, spec: ServiceSpec, kind: str, names: tuple[str, ...]) -> tuple[str, ...]:
    """Replace each plain name with that of the version that the service mounts."""
    mounted = mounted_by([spec], kind)
    if mounted.issuperset(names):
        return names
    held = await lookup.held_versions(session, kind, mounted)
    return tuple(full_name(held[name]) if name in held and name not in mounted else name for name in names)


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
