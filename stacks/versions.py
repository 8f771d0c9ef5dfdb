"""Chooses the version (flota/specs/versions.py) for the content that a file gives a secret or config. Pure."""

import copy
import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from flota.specs.access.ownership import BACKUP_SECRET
from flota.specs.access.ownership import GENERATED as GENERATED
from flota.specs.versions import current, family, name_fields, name_of, number_of, numbered
from flota.v1.objects_pb2 import Config, Secret
from flota.v1.specs_pb2 import ConfigSpec, SecretSpec, ServiceSpec

# The label on a secret that holds a variable from an encrypted file. Its value is the variable's name.
FROM_VARIABLE = "flota.stack.variable"
# Labels with this prefix are flota's own, not the file's.
_MARK = "flota.stack."


class Chosen(NamedTuple):
    """The cluster object that is chosen for a secret or config in the file."""

    name: str
    # Whether the object already exists with the file's content.
    exists: bool
    # Whether this is a new version, because an object with different content exists.
    rotates: bool


def is_generated(obj: Secret | Config) -> bool:
    """Whether the object is a generated secret, which outlives its stack as volumes do."""
    return isinstance(obj, Secret) and GENERATED in obj.spec.annotations.labels


def unwanted[T: (Secret, Config)](objects: Mapping[str, T], wanted: Collection[str]) -> dict[str, T]:
    """Objects that the files do not refer to, neither directly nor as a version of a name."""
    plain = {name_of(obj) for name, obj in objects.items() if name in wanted} | set(wanted)
    return {name: obj for name, obj in objects.items() if name_of(obj) not in plain and name not in plain}


def choose[T: (Secret, Config)](
    name: str, objects: Mapping[str, T], versions: Sequence[T], same: Callable[[T], bool]
) -> Chosen:
    """The version of `name` with the requested content (compared by `same`), or the name of a new one.

    `versions` is the name's family among `objects`.
    """
    for each in sorted(versions, key=lambda version: version is not current(versions)):
        if same(each):
            return Chosen(each.spec.annotations.name, True, False)
    if name in objects and same(objects[name]):
        # The file refers to a version directly.
        return Chosen(name, True, False)
    if not versions and name not in objects:
        return Chosen(name, False, False)
    return Chosen(_next_name(name, versions, objects), False, True)


def choose_secret(
    spec: SecretSpec,
    objects: Mapping[str, Secret],
    versions: Sequence[Secret],
    same: Callable[[Secret, SecretSpec], bool],
) -> Chosen:
    """Choose a secret's version. `same` compares its content with a spec's, because secrets cannot be read back."""

    def fits(secret: Secret) -> bool:
        return secret.spec.template_driver == spec.template_driver and same(secret, spec)

    return choose(spec.annotations.name, objects, versions, fits)


def choose_generated(name: str, objects: Mapping[str, Secret], used: Collection[str]) -> Chosen:
    """Choose the version of a secret with `x-generate`. `used` are the names that services refer to.

    A value is generated only if no version exists, because a database may have stored an earlier value from a file.
    """
    versions = family(name, objects.values())
    best = max(versions, key=lambda each: (is_generated(each), each.spec.annotations.name in used), default=None)
    return Chosen(name, name in objects, False) if best is None else Chosen(best.spec.annotations.name, True, False)


def choose_config(spec: ConfigSpec, objects: Mapping[str, Config], versions: Sequence[Config]) -> Chosen:

    def fits(config: Config) -> bool:
        return config.spec.template_driver == spec.template_driver and config.spec.data == spec.data

    return choose(spec.annotations.name, objects, versions, fits)


def content_digest(name: str, spec: SecretSpec | ConfigSpec) -> bytes:
    """Return a digest of a secret's or config's plain name and content. It allows guessing, so no client may get it."""
    return hashlib.sha256(f"{spec.DESCRIPTOR.name} {name} {spec.template_driver}\0".encode() + spec.data).digest()


def labels_wanted(spec: SecretSpec | ConfigSpec, obj: Secret | Config) -> dict[str, str]:
    """Return the labels that `obj` should have: those in `spec`, plus those that flota has set."""
    marks = {key: value for key, value in obj.spec.annotations.labels.items() if key.startswith(_MARK)}
    return marks | restriction_of([obj]) | dict(spec.annotations.labels)


def restriction_of(versions: Iterable[Secret | Config]) -> dict[str, str]:
    """Return the label that hides a backup target's secret from operators, if one of the versions has it."""
    is_restricted = any(BACKUP_SECRET in version.spec.annotations.labels for version in versions)
    return {BACKUP_SECRET: "true"} if is_restricted else {}


def _next_name(name: str, versions: Iterable[Secret | Config], taken: Collection[str]) -> str:
    number = max((number_of(each) for each in versions), default=1) + 1
    while True:
        made = numbered(name, number)
        if made not in taken:
            return made
        number += 1


def with_versions(spec: ServiceSpec, secrets: Mapping[str, str], configs: Mapping[str, str]) -> ServiceSpec:
    """Return a copy of `spec` in which secret and config names are replaced by their versioned object names."""
    made = copy.deepcopy(spec)
    container = made.task.container
    for kind, versions in (("secret", secrets), ("config", configs)):
        for message, field in name_fields(made, kind):
            name = getattr(message, field)
            setattr(message, field, versions.get(name, name))
    container.secrets.sort(key=lambda reference: (reference.secret_name, reference.file.name))
    container.configs.sort(key=lambda reference: (reference.config_name, reference.file.name))
    return made
