"""Fills in the ids of the secrets and configs that a spec refers to by name."""

import posixpath
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from flota.client import lookup
from flota.client.errors import Missing
from flota.specs.messages.command_lines import shell_words
from flota.specs.services import secret_variables
from flota.specs.syntax.pairs import join_fields
from flota.specs.versions import KINDS, File, first_version_in, full_name, mounted_by, name_of
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import FileTarget
lazy from flota.terminal.session import Session

_DEFAULT_MODE = 0o444


class _Mount(NamedTuple):
    """How a task gets a secret or config, whatever its version."""

    path: str
    owner: tuple[str, str]
    mode: int
    variables: frozenset[str]


async def fill_in(
    session: Session,
    spec: ServiceSpec,
    before: ServiceSpec | None = None,
    removed: Mapping[str, Collection[str]] | None = None,
) -> None:
    """Point new references to their versions. Raises Missing.

    `removed` has the names and ids that the command removes, as they were typed, for each kind.
    """
    before = before or ServiceSpec()
    await _resolve_routes(session, spec, before)
    for kind in KINDS:
        references = [each for each in getattr(spec.task.container, f"{kind}s") if not getattr(each, f"{kind}_id")]
        names = list(dict.fromkeys(getattr(each, f"{kind}_name") for each in references))
        find = partial(_added_version, kind=kind, removed=removed[kind] if removed else (), spec=spec, before=before)
        versions = dict(zip(names, await lookup.every(session, find, names), strict=True))
        for reference in references:
            version = versions[getattr(reference, f"{kind}_name")]
            setattr(reference, f"{kind}_id", version.id)
            setattr(reference, f"{kind}_name", full_name(version))


async def _added_version(
    session: Session, name: str, kind: str, removed: Collection[str], spec: ServiceSpec, before: ServiceSpec
) -> File:
    """Find the current version of a plain name.

    A command that removes the current version by its number, and adds the plain name in the same place, would do
    nothing. It means the first version, whose own name that is.
    """
    find = lookup.secret if kind == "secret" else lookup.config
    current: File = await find(session, name, current=True)
    is_later_version = name_of(current) == name != full_name(current)
    if not is_later_version or {current.id, full_name(current)}.isdisjoint(removed):
        return current
    if _mounts(spec, kind, {name}) != _mounts(before, kind, {name, full_name(current)}):
        other = _flags_for(f"{name}.1", name, kind, spec)
        session.warn(f"{kind} {name} means the current version, {full_name(current)}; for the first one, write {other}")
        return current
    try:
        first: File = await find(session, name)
    except Missing:
        reason = f"the command removes {full_name(current)}, which is the current one"
        raise Missing(f"{kind} {name} has no first version any more, and {reason}: add one by its number") from None
    other = _flags_for(full_name(current), name, kind, spec)
    session.warn(f"{kind} {name} goes back to the first version, {name}.1; for the current one, write {other}")
    return first


def _flags_for(version: str, name: str, kind: str, spec: ServiceSpec) -> str:
    """Return the flags that put a version where `spec` has the plain name, whichever version the service has then.

    A version's number alone would also change the default target.
    """
    flags = [f"--{kind}-rm", name]
    for file in _files(spec, kind, {name}):
        fields = [f"source={version}", f"target={file.name}"]
        fields += [f"{key}={value}" for key, value in (("uid", file.uid), ("gid", file.gid)) if value != "0"]
        fields += [f"mode={file.mode:04o}"] if file.mode != _DEFAULT_MODE else []
        flags += [f"--{kind}-add", join_fields(fields)]
    return shell_words(*flags)


def _files(spec: ServiceSpec, kind: str, names: Collection[str]) -> list[FileTarget]:
    references = getattr(spec.task.container, f"{kind}s")
    return [each.file for each in references if getattr(each, f"{kind}_name") in names]


def _mounts(spec: ServiceSpec, kind: str, names: Collection[str]) -> set[_Mount]:
    """Return how the service mounts the secrets, or the configs, with these names."""
    container = spec.task.container
    folder = secret_variables.SECRETS_DIRECTORY if kind == "secret" else "/"
    return {
        _Mount(
            path=posixpath.join(folder, file.name),
            owner=(file.uid or "0", file.gid or "0"),
            mode=file.mode,
            variables=frozenset(entry for entry in container.env if secret_variables.reference(file.name) in entry),
        )
        for file in _files(spec, kind, names)
    }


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
