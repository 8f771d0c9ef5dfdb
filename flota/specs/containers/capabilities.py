"""Combines --cap-add and --cap-drop as Docker's client does. Pure."""

from collections.abc import Iterable

ALL, RESET = "ALL", "RESET"


def normal(text: str) -> str:
    """A capability's name in Docker's form: CAP_NET_ADMIN, ALL or RESET."""
    name = text.strip().upper()
    return name if name in (ALL, RESET) or name.startswith("CAP_") else f"CAP_{name}"


def of_new_service(add: Iterable[str], drop: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the normalized add and drop lists of a new service. A capability in both lists is added."""
    added, dropped = _listed(map(normal, add)), _listed(map(normal, drop))
    return added, [name for name in dropped if name not in added]


def updated(
    added: Iterable[str], dropped: Iterable[str], add: Iterable[str], drop: Iterable[str]
) -> tuple[list[str], list[str]]:
    """Return a service's add and drop lists after an update with `add` and `drop`.

    Adding a dropped capability, or dropping an added one, only removes it from its list. RESET empties its list first.
    """
    to_add, to_drop = set(map(normal, add)), set(map(normal, drop))
    has = set() if RESET in to_add else set(map(normal, added))
    lacks = set() if RESET in to_drop else set(map(normal, dropped))
    to_drop -= to_add
    has, lacks = has - to_drop, lacks | (to_drop - has)
    return _listed(has | (to_add - lacks)), _listed(lacks - to_add)


def _listed(names: Iterable[str]) -> list[str]:
    unique = set(names) - {RESET}
    return [ALL] if ALL in unique else sorted(unique)
