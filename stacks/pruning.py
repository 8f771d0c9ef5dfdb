"""Distinguishes the objects that a stack's deploys have created from those that merely carry its label. Pure."""

from collections.abc import Iterable, Iterator, Mapping

from flota.specs.access.ownership import FINGERPRINT
from flota.specs.versions import KINDS, OBJECT, File, full_name, name_of
from flota.stacks.model import StackState
from flota.stacks.records import unpack, used_versions
from flota.stacks.translation.names import IMAGE
from flota.stacks.versions import GENERATED
from flota.v1.objects_pb2 import Config, Network, Secret, Service
from flota.v1.stack_pb2 import StackRevision, StoredRevision

# Labels that only a deploy sets, by object kind. The service label also identifies services from `docker stack deploy`,
# which records no revision.
_MARKS = {"service": (IMAGE,), "network": (), "secret": (FINGERPRINT, OBJECT, GENERATED), "config": (OBJECT,)}


def entry(kind: str, name: str) -> str:
    """Format an object's entry for StackRevision.objects."""
    return f"{kind} {name}"


def deployed(existing: StackState, left: Iterable[tuple[str, str]], revisions: Iterable[StoredRevision]) -> set[str]:
    """Return the entries of the (kind, name) objects in `left` that a deploy has created. Slow."""
    found, unknown = set(), {}
    for kind, name in left:
        objects: Mapping[str, Service | Network | Secret | Config] = getattr(existing, f"{kind}s")
        if any(mark in objects[name].spec.annotations.labels for mark in _MARKS[kind]):
            found.add(entry(kind, name))
        else:
            unknown[entry(kind, name)] = objects[name].meta.created_index
    for stored in revisions if unknown else ():
        for listed in _entries(unpack(stored.content) or StackRevision()):
            # An object that is newer than the revision merely reuses the name of a removed object.
            if listed in unknown and unknown[listed] <= stored.meta.version.index:
                found.add(listed)
    return found


def external_by_hand(existing: StackState, revisions: Iterable[StoredRevision]) -> list[tuple[str, File]]:
    """Return the kind and object of each secret and config that no deploy has created, but the files use. Slow.

    The stack's removal keeps them, as no deploy could create them again.
    """
    past = [(stored.meta.version.index, unpack(stored.content) or StackRevision()) for stored in revisions]
    # Of a stack that has been removed, only what was kept is left. A repeated removal must keep it too.
    is_removed = not (existing.services or past)
    found: list[tuple[str, File]] = []
    for kind in KINDS:
        used = {name for _, revision in past for name in used_versions(revision, kind)}
        mounted = existing.mounted(kind)
        external, by_deploy = set(), set()
        for name, obj in existing.files(kind).items():
            # Docker's client records no revision, so only the object tells that it was made by hand.
            if name in used or (obj.is_adopted and (name in mounted or is_removed)) or (obj.supplier and is_removed):
                external.add(name_of(obj))
            listings = (index for index, revision in past if entry(kind, name) in revision.objects)
            is_marked = FINGERPRINT in obj.spec.annotations.labels or GENERATED in obj.spec.annotations.labels
            if is_marked or any(obj.meta.created_index <= index for index in listings):
                by_deploy.add(name_of(obj))
        kept = (obj for obj in existing.files(kind).values() if name_of(obj) in external - by_deploy)
        found += [(kind, obj) for obj in sorted(kept, key=full_name)]
    return found


def _entries(revision: StackRevision) -> Iterator[str]:
    yield from revision.objects
    yield from (entry("service", spec.annotations.name) for spec in revision.services)
    yield from (entry("network", spec.annotations.name) for spec in revision.networks)
