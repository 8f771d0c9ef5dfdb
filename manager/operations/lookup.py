"""Finds objects by user-supplied references, and filters lists.

A reference is tried as an id, then as a name, then as a unique id prefix (Docker's rule). A node's name is its
hostname.
"""

from collections.abc import Iterable

from flota.manager.store import Reader
from flota.manager.store.schema import StoreObject, kind_of
from flota.rpc.errors import InvalidArgument, NotFound
from flota.specs.access.ownership import STACK
from flota.specs.task_states import slot_name
from flota.v1.control_pb2 import ListFilters
from flota.v1.objects_pb2 import Config, Network, Node, Secret, Service, Task


def find[M: (Node, Service, Task, Network, Secret, Config)](table: Reader[M], word: str, reference: str) -> M:
    """Return the object that a reference names. Raises NotFound, InvalidArgument (empty or ambiguous reference)."""
    if not reference:
        raise InvalidArgument(f"no {word} is named: give its id or its name")
    found = table.get(reference)
    if found is not None:
        return found
    fitting = _named(table, word, reference) or table.by_prefix(reference)
    if len(fitting) > 1:
        raise InvalidArgument(
            f"{word} {reference!r} is ambiguous: {len(fitting)} {word}s match, for example "
            f"{fitting[0].id} and {fitting[1].id}; give more of the id"
        )
    if not fitting:
        raise NotFound.of(word, reference)
    return fitting[0]


def _named[M: (Node, Service, Task, Network, Secret, Config)](table: Reader[M], word: str, name: str) -> list[M]:
    if word == "node":
        return [node for node in table if name_of(node) == name]
    found = table.by_name(name)
    return [found] if found is not None else []


def name_of(obj: StoreObject) -> str:
    """The name that users know an object by; empty if its kind has none."""
    kind = kind_of(obj)
    name = kind.display_name or kind.name
    return name(obj) if name else ""


def labels_of(obj: StoreObject) -> dict[str, str]:
    """The labels that a user gave an object."""
    labels = kind_of(obj).labels
    return dict(labels(obj)) if labels else {}


def candidates[M: (Node, Service, Task, Network, Secret, Config)](
    table: Reader[M], filters: ListFilters
) -> Iterable[M]:
    """The services, networks, secrets or configs that `matching` has to look at."""
    stack = filters.labels.get(STACK)
    return table.by("stack", stack) if stack else table


def matching[M: (Node, Service, Task, Network, Secret, Config)](objects: Iterable[M], filters: ListFilters) -> list[M]:
    """Return the objects that match the kind-independent filters.

    Filters are ANDed, and one filter's values are ORed.
    """
    if filters.id_prefixes:
        prefixes = tuple(filters.id_prefixes)
        objects = [obj for obj in objects if obj.id.startswith(prefixes)]
    if filters.names:
        names = set(filters.names)
        objects = [obj for obj in objects if _answers_to(obj) & names]
    if filters.name_prefixes:
        starts = tuple(filters.name_prefixes)
        objects = [obj for obj in objects if any(name.startswith(starts) for name in _answers_to(obj))]
    if filters.labels:
        objects = [obj for obj in objects if _has_labels(obj, filters)]
    return list(objects)


def _answers_to(obj: StoreObject) -> set[str]:
    names = {name_of(obj)}
    if isinstance(obj, Task):
        # A name in a filter of tasks may be the service's, or service.slot.
        names |= {
            obj.service_annotations.name,
            f"{obj.service_annotations.name}.{slot_name(obj.slot) or obj.node_id}",
        }
    elif isinstance(obj, Node):
        names.add(obj.spec.annotations.name)
    return names - {""}


def _has_labels(obj: StoreObject, filters: ListFilters) -> bool:
    labels = labels_of(obj)
    return all(key in labels and (not value or labels[key] == value) for key, value in filters.labels.items())
