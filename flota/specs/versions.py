"""Resolves the name of a secret or config to its current version. Pure.

Content never changes, so a rotation of `key` creates `key.2`, whose label OBJECT has the plain name. The current
version is the one that was created or activated last. A deploy activates an older version when it returns to it.

Releases before 0.7.0 activated nothing. Until one of its versions is activated, a name that is looked up at each use
keeps the meaning that it had in those releases, so that an upgrade changes no value.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence

from flota.specs.access.ownership import STACK
from flota.v1.objects_pb2 import Config, Secret
from flota.v1.specs_pb2 import ServiceSpec

OBJECT = "flota.stack.object"
# A number that is compared with the Raft indices at which the other versions were created.
ACTIVATED = "flota.stack.activated"
KINDS = ("secret", "config")
_LONGEST = 64
_NUMBERED = re.compile(r"(.+)\.([1-9][0-9]*)")
_INDEX = re.compile(r"[0-9]{1,20}")

File = Secret | Config


def kind_of(obj: File) -> str:
    return "secret" if isinstance(obj, Secret) else "config"


def full_name(obj: File) -> str:
    """Return the object's own name, which includes its version number."""
    return obj.spec.annotations.name


def name_of(obj: File) -> str:
    """Return the object's plain name, which Compose files use. A label that contradicts the name is ignored."""
    plain = obj.spec.annotations.labels.get(OBJECT)
    return plain if plain and full_name(obj) == numbered(plain, number_of(obj)) else full_name(obj)


def number_of(obj: File) -> int:
    """Return an object's version number. The first version has the plain name and the number 1."""
    match = _NUMBERED.fullmatch(full_name(obj))
    return int(match[2]) if match and OBJECT in obj.spec.annotations.labels else 1


def numbered(name: str, number: int) -> str:
    """Return the name of a later version."""
    ending = f".{number}"
    return name[: _LONGEST - len(ending)] + ending


def first_version_in(name: str) -> str:
    """Return `key` for `key.1`, which is the first version's own name. Return "" for a name without that number."""
    return name.removesuffix(".1") if name.endswith(".1") else ""


def owner_of(obj: File) -> str:
    return obj.spec.annotations.labels.get(STACK, "")


def age_order(obj: File) -> tuple[int, int]:
    """Sort versions from the oldest to the newest. A plain name that was removed and created again is new."""
    return obj.meta.created_index, number_of(obj)


def going_back(older: File, newer: File) -> str:
    """Return the warning of a deploy that replaces `newer` with `older`."""
    change = f"version {number_of(older)} replaces {full_name(newer)}"
    return f"{kind_of(older)} {name_of(older)} goes back to an older value: {change}"


def family[T: File](name: str, objects: Iterable[T]) -> list[T]:
    """Return the versions of `name`, the newest first.

    All belong to the stack of the first version, so that no other stack can add one. Without a first version, a name
    that several stacks claim has no versions.
    """
    claiming = [obj for obj in objects if name_of(obj) == name]
    first = [obj for obj in claiming if full_name(obj) == name]
    owners = set(map(owner_of, first or claiming))
    return sorted((obj for obj in claiming if owners == {owner_of(obj)}), key=age_order, reverse=True)


def families[T: File](objects: Iterable[T]) -> dict[str, list[T]]:
    """Return the `family` of every name."""
    claiming: dict[str, list[T]] = {}
    for obj in objects:
        claiming.setdefault(name_of(obj), []).append(obj)
    return {name: family(name, each) for name, each in claiming.items()}


def with_number(names: Iterable[str]) -> list[str]:
    """Return the names that may be those of later versions."""
    return sorted(filter(_NUMBERED.fullmatch, names))


def later_versions[T: File](objects: Iterable[T]) -> dict[str, T]:
    """Return the newest numbered version among `objects`, for each plain name."""
    return {name_of(obj): obj for obj in sorted(objects, key=age_order) if name_of(obj) != full_name(obj)}


def is_activated(versions: Iterable[File]) -> bool:
    return any(ACTIVATED in version.spec.annotations.labels for version in versions)


def current[T: File](versions: Sequence[T], mounted: Collection[str] = ()) -> T:
    """Return the current one of a name's versions.

    `mounted` are the names that their own stack mounts. Nothing else shows that an earlier release has rolled back.
    """
    if not is_activated(versions):
        versions = [version for version in versions if full_name(version) in mounted] or versions
    return max(versions, key=lambda version: (_rank(version), number_of(version)))


def activation(versions: Iterable[File]) -> dict[str, str]:
    """Return the label that makes a new or existing version current."""
    return {ACTIVATED: str(max(map(_rank, versions), default=0) + 1)}


def _rank(obj: File) -> int:
    label = obj.spec.annotations.labels.get(ACTIVATED, "")
    return max(obj.meta.created_index, int(label) if _INDEX.fullmatch(label) else 0)


def in_effect[T: File](name: str, objects: Collection[T]) -> T | None:
    """Resolve a name that is looked up at each use. The name of a numbered version means that version."""
    versions = family(name, objects)
    exact = next((obj for obj in objects if full_name(obj) == name), None)
    return current(versions) if is_activated(versions) or (versions and exact is None) else exact


def without_replaced[T: File](objects: Iterable[T]) -> list[T]:
    """Drop the replaced versions from objects that take effect through a label, such as certificates."""
    families: dict[tuple[str, str], list[T]] = defaultdict(list)
    for obj in objects:
        families[owner_of(obj), name_of(obj)].append(obj)
    kept: list[T] = []
    for versions in families.values():
        kept += [current(versions)] if is_activated(versions) else versions
    return kept


def mounted_by(specs: Iterable[ServiceSpec], kind: str) -> set[str]:
    """Return the names of the secrets, or of the configs, that the services mount."""
    containers = (spec.task.container for spec in specs)
    if kind == "secret":
        return {reference.secret_name for container in containers for reference in container.secrets}
    return {reference.config_name for container in containers for reference in container.configs}


def name_fields(spec: ServiceSpec, kind: str) -> Iterator[tuple[object, str]]:
    """Yield the message and field name of each place in which a service names a secret, or a config."""
    for reference in getattr(spec.task.container, f"{kind}s"):
        yield reference, f"{kind}_name"
    for route in spec.routes:
        yield route, "users_secret" if kind == "secret" else "error_page"


def named_by(specs: Iterable[ServiceSpec], kind: str) -> set[str]:
    """Return the names of the secrets, or of the configs, in the services' mounts and routes."""
    return {getattr(message, field) for spec in specs for message, field in name_fields(spec, kind)} - {""}
