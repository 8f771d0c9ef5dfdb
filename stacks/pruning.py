"""Distinguishes the objects that a stack's deploys have created from those that merely carry its label. Pure."""

from collections.abc import Iterable, Iterator, Mapping

from flota.specs.versions import OBJECT
from flota.stacks.fingerprint import LABEL
from flota.stacks.model import StackState
from flota.stacks.records import unpack
from flota.stacks.translation.names import IMAGE
from flota.stacks.versions import GENERATED
from flota.v1.objects_pb2 import Config, Network, Secret, Service
from flota.v1.stack_pb2 import StackRevision, StoredRevision

# Labels that only a deploy sets, by object kind. The service label also identifies services from `docker stack deploy`,
# which records no revision.
_MARKS = {"service": (IMAGE,), "network": (), "secret": (LABEL, OBJECT, GENERATED), "config": (OBJECT,)}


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


def _entries(revision: StackRevision) -> Iterator[str]:
    yield from revision.objects
    yield from (entry("service", spec.annotations.name) for spec in revision.services)
    yield from (entry("network", spec.annotations.name) for spec in revision.networks)
