"""Lets a commit be read without the values of an operator's new variables, to find what these values do.

Each variable gets a placeholder. That is no valid port, number or keyword, so a service that needs one is left out,
and is judged as wholly hers.
"""

import re
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from flota.stacks.compose.interpolation import PLACEHOLDER, variables_in
from flota.stacks.compose.tree import Items, Map, map_of
from flota.stacks.model import Stack

# A label, because a service that extends a marked one inherits it.
_MARK = "flota-reached-by-variables"
# The forms that dotenv.py reads.
_ASSIGNMENT = re.compile(r"^[^\S\n]*(?:export[ \t]+)?(\w+)[ \t]*[=:](.*)", re.MULTILINE)


def placeholders(values: Mapping[str, str]) -> dict[str, str]:
    """Return a placeholder for each value. It is random, because a value that equals it would seem to do nothing."""
    word = f"{PLACEHOLDER}{secrets.token_hex(8)}"
    return {name: f"/{word}" if value.startswith("/") else word for name, value in values.items()}


def derived_from(names: Iterable[str], texts: Iterable[str]) -> set[str]:
    """Return these variables, and those that env files build from them. If one is missed, the whole commit is hers."""
    built_from: dict[str, set[str]] = {}
    for text in texts:
        for name, value in _ASSIGNMENT.findall(text):
            for source in variables_in(value):
                built_from.setdefault(source, set()).add(name)
    found = set(names)
    pending = list(found)
    while pending:
        added = built_from.get(pending.pop(), set()) - found
        found |= added
        pending += added
    return found


def marking(variables: Collection[str]) -> Callable[[Map], None]:
    """Return a hook that marks each service that uses one of `variables`, and removes the keys that use them."""

    def is_reached(key: str, value: object) -> bool:
        # A placeholder is valid in the environment.
        return key != "environment" and any(not variables_in(text).isdisjoint(variables) for text in _texts(value))

    def mark(tree: Map) -> None:
        services = tree.get("services")
        for service in services.values() if isinstance(services, Map) else ():
            if not isinstance(service, Map):
                continue
            keys = [key for key in service if is_reached(key, service[key])]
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
