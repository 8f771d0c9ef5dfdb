"""Turns the variables whose values came from encrypted files into secrets, before a project is translated. Pure."""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator

from flota.specs.errors import SpecError
from flota.specs.rules.templates import check_template
from flota.specs.services.secret_variables import reference
from flota.stacks.compose.confidential import Confidential
from flota.stacks.compose.tree import Items, Map, Place, Spot
from flota.stacks.translation.names import scoped
from flota.stacks.versions import FROM_VARIABLE

# Room is left for the number of a version.
_MAX_NAME = 58
# Versions end with a dot and a number.
_VALID_KEY = re.compile(r"(?!.*\.\d+$)[\w.-]*[a-zA-Z0-9]", re.ASCII)


def encrypted_variables(tree: Map) -> Iterator[tuple[str, str, str]]:
    """The service, name and value of each such variable in a finished tree."""
    for key, service in tree["services"].items():
        for name, value in service.get("environment", {}).items():
            if isinstance(value, Confidential):
                yield key, name, value


def hide_variables(tree: Map, stack: str) -> None:
    """Replace each such value by a reference to a new secret, which services share if they agree on the value.

    Raises ComposeError.
    """
    written = set(tree.get("secrets", ()))
    found = list(encrypted_variables(tree))
    values = defaultdict(set)
    for _, name, value in found:
        values[name].add(value)
    for service_key, name, value in found:
        service: Map = tree["services"][service_key]
        place = service["environment"].place_of(name)
        key = _key(stack, f"env.{name}" if len(values[name]) == 1 else f"env.{service_key}.{name}")
        if key in written:
            spot = Spot(tree["secrets"].place_of(key), ("secrets", key))
            spot.fail(f"the encrypted variable {name} needs this name: rename the secret")
        if "secrets" not in tree:
            tree.put("secrets", Map(place))
        if "secrets" not in service:
            service.put("secrets", Items(place))
        tree["secrets"].put(key, _secret(stack, key, name, value, place), place)
        service["secrets"].put(_map(place, source=key, mode="0400"), place)
        service["environment"][name] = reference(key)


def _key(stack: str, wanted: str) -> str:
    """`wanted`, or a digest of it if it cannot be part of a secret's name."""
    if _VALID_KEY.fullmatch(wanted) and len(scoped(stack, wanted)) <= _MAX_NAME:
        return wanted
    return f"env-{hashlib.sha256(f'{stack} {wanted}'.encode()).hexdigest()[:12]}"


def _secret(stack: str, key: str, variable: str, value: str, place: Place) -> Map:
    name = scoped(stack, key)
    # The worker strips one final newline. With it, an empty value is a valid secret too.
    entry = _map(place, content=f"{value}\n", labels=_map(place, **{FROM_VARIABLE: variable}))
    entry.put("name", name if len(name) <= _MAX_NAME else name[: _MAX_NAME - len(key) - 1] + f"_{key}")
    if _is_template(value):
        entry.put("template_driver", "golang")
    return entry


def _is_template(value: str) -> bool:
    """A password may contain {{ by chance."""
    try:
        check_template("", "", value)
    except SpecError:
        return False
    return "{{" in value


def _map(place: Place, **entries: object) -> Map:
    made = Map(place)
    made.update(entries)
    return made
