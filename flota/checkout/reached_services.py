"""Leaves out the services that an operator's new variables reach, so that the rest of a commit can be read. Pure.

A placeholder is no valid port, number or keyword. A service that needs such a value is judged as wholly hers.
"""

from collections.abc import Callable, Collection, Iterator

from flota.stacks.compose.interpolation import variables_in
from flota.stacks.compose.tree import Items, Map, map_of
from flota.stacks.model import Stack

# A label, because a service that extends a marked one inherits it.
_MARK = "flota-reached-by-variables"


def marking(variables: Collection[str], reaches: Callable[[str], bool]) -> Callable[[Map], None]:
    """Return a hook that removes each key of a service with a text that has one of `variables` and `reaches` it."""

    def is_reached(value: object) -> bool:
        return any(reaches(text) and not variables_in(text).isdisjoint(variables) for text in _texts(value))

    def mark(tree: Map) -> None:
        services = tree.get("services")
        for service in services.values() if isinstance(services, Map) else ():
            if not isinstance(service, Map):
                continue
            keys = [key for key in service if key != "environment" and is_reached(service[key])]
            for key in keys:
                service.drop(key)
            if keys:
                service.put("image", "unknown")
                service.put("deploy", map_of(service.place, labels=map_of(service.place, **{_MARK: "true"})))

    return mark


def remove_marked(stack: Stack) -> None:
    stack.services[:] = [spec for spec in stack.services if _MARK not in spec.annotations.labels]


def _texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Map | Items):
        for part in value.values() if isinstance(value, Map) else value:
            yield from _texts(part)
