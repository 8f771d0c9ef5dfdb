"""Merges canonical trees by the specification's rules: a later file extends or overrides an earlier one.

Mappings are merged key by key. Lists are concatenated without duplicates, but commands and health tests are replaced. A
list item with an identity (a port, mount, secret, config, …) replaces the earlier item with the same identity. A port
that is repeated without `x-allow` keeps the earlier allow list, and a later list of subnets keeps only their earlier
settings. `!reset` removes a key, and `!override` replaces a whole value.
"""

import posixpath
from collections.abc import Callable, Hashable
from typing import Any

from flota.specs.syntax.ports import ALLOW
from flota.stacks.compose.limits import VALUES, spend
from flota.stacks.compose.tree import Gap, Items, Map, Place

type Path = tuple[str, ...]
type _Key = Callable[[Any], Hashable]

# Wildcard addresses, which are equivalent to no address.
_EVERYWHERE = ("0.0.0.0", "::")
_REPLACED = frozenset({"services.*.command", "services.*.entrypoint", "services.*.healthcheck.test"})


def _target_in(folder: str) -> _Key:
    """Return the key of a secret or config: its path, which starts at `folder` unless it is absolute."""
    return lambda entry: posixpath.join(folder, entry.get("target") or entry["source"])


def _path(tmpfs: str) -> Hashable:
    return tmpfs.partition(":")[0].rstrip("/")


def _device(text: str) -> Hashable:
    """A device's path in the container."""
    source, _, rest = text.partition(":")
    return rest.partition(":")[0] if rest.startswith("/") else source


def _port(port: Any) -> Hashable:
    address = port.get("host_ip")
    others = (port.get(key) for key in ("target", "published", "protocol"))
    return (None if address in _EVERYWHERE else address, *others)


_KEYED: dict[str, _Key] = {
    "services.*.ports": _port,
    "services.*.volumes": lambda mount: mount["target"].rstrip("/"),
    "services.*.tmpfs": _path,
    "services.*.devices": _device,
    "services.*.secrets": _target_in("/run/secrets"),
    "services.*.configs": _target_in("/"),
    "services.*.build.secrets": _target_in("/run/secrets"),
    "services.*.env_file": lambda file: file["path"],
    "services.*.label_file": lambda file: file["path"],
    "services.*.deploy.placement.preferences": lambda preference: preference["spread"],
    "services.*.deploy.resources.reservations.generic_resources": lambda resource: resource[
        "discrete_resource_spec"
    ].get("kind"),
}


def merge(base: Map, over: Map, path: Path = ()) -> Map:
    """Lay `over` over `base`, and return `base`, which takes over its values. `path` is their path in the document."""
    if base.gaps or over.gaps:
        spend(VALUES, len(base.gaps or ()), over.place)
        base.gaps = [*(gap for gap in base.gaps or () if not _is_replaced(gap, base, over, path)), *(over.gaps or ())]
    for key in over.resets:
        base.drop(key)
    for key, value in over.items():
        if key in base and key not in over.overrides:
            value = _merged(base[key], value, (*path, key))
        base.put(key, value, over.place_of(key))
    # Keep only the later tree's !reset and !override marks, which still apply to earlier trees.
    base.resets, base.overrides = over.resets, over.overrides
    return base


def _is_replaced(gap: Gap, base: Any, over: Any, path: Path) -> bool:
    """Whether merging `over` removes the value of `base` that has the gap, whose path is as written."""
    for key in gap.path:
        if isinstance(over, Items):
            return _is_item_replaced(gap, base, over, _pattern(path))
        if not isinstance(over, Map):
            return True
        if path[2:] == ("logging",) and isinstance(base, Map) and _other_driver(base, over):
            return True
        # A list of KEY=VALUE has become a mapping.
        name = key if isinstance(key, str) else gap.text.partition("=")[0]
        if name in over.resets or name in over.overrides:
            return True
        if name not in over or (isinstance(key, int) and "=" not in gap.text):
            return False
        base, over, path = base.get(name) if isinstance(base, Map) else None, over[name], (*path, name)
    return not isinstance(over, Map | Items) or _pattern(path) in _REPLACED


def _is_item_replaced(gap: Gap, base: Any, over: Items, pattern: str) -> bool:
    if pattern in _REPLACED:
        return True
    # Items are told apart by their lines only. A later env file does not undo the reading of an earlier one.
    if (key := _KEYED.get(pattern)) is None or not isinstance(base, Items) or pattern.endswith("_file"):
        return False
    spend(VALUES, len(base) + len(over), over.place)
    lines = [place.line for place in base.places if place.file == gap.place.file and place.line <= gap.place.line]
    first = Place(gap.place.file, max(lines, default=0))
    items = [item for item, place in zip(base, base.places, strict=False) if place == first]
    return bool(items) and set(map(key, items)) <= set(map(key, over))


def _merged(base: Any, over: Any, path: Path) -> Any:
    if isinstance(base, Map) and isinstance(over, Map):
        if path[0] == "services" and path[2:] == ("logging",) and _other_driver(base, over):
            return over
        return merge(base, over, path)
    if isinstance(base, Items) and isinstance(over, Items):
        return _merged_lists(base, over, _pattern(path))
    return over


def _other_driver(base: Map, over: Map) -> bool:
    """Whether the log driver changes, in which case the old driver's options are dropped."""
    return "driver" in base and "driver" in over and base["driver"] != over["driver"]


def _pattern(path: Path) -> str:
    return ".".join([path[0], "*", *path[2:]])


def _merged_lists(base: Items, over: Items, pattern: str) -> Items:
    if pattern in _REPLACED:
        return over
    spend(VALUES, len(base), over.place)
    if pattern == "networks.*.ipam.config":
        return _subnets(base, over)
    key = _KEYED.get(pattern)
    return _appended(base, over) if key is None else _keyed(base, over, key)


def _appended(base: Items, over: Items) -> Items:
    present = set(map(_hashable, base))
    for index, each in enumerate(over):
        if _hashable(each) not in present:
            base.put(each, over.place_of(index))
    return base


def _hashable(value: object) -> Hashable:
    if isinstance(value, dict):
        return frozenset((key, _hashable(each)) for key, each in value.items())
    return tuple(map(_hashable, value)) if isinstance(value, list) else value


def _keyed(base: Items, over: Items, key: _Key) -> Items:
    made = Items(over.place)
    positions: dict[Hashable, int] = {}
    for items in (base, over):
        for index, each in enumerate(items):
            # With unsubstituted variables, an item may still be in its short form, which is then its key.
            name = each if isinstance(each, str) and key not in (_path, _device) else key(each)
            if name in positions:
                made[positions[name]] = _with_allow_list(made[positions[name]], each) if key is _port else each
                made.places[positions[name]] = items.place_of(index)
            else:
                positions[name] = len(made)
                made.put(each, items.place_of(index))
    return made


def _subnets(base: Items, over: Items) -> Items:
    earlier = {config.get("subnet"): config for config in base}
    for index, config in enumerate(over):
        if (same := earlier.pop(config.get("subnet"), None)) is not None:
            over[index] = merge(same, config, ("networks", "*", "ipam", "config"))
    return over


def _with_allow_list(base: Any, over: Any) -> Any:
    if not isinstance(over, Map) or ALLOW in over or ALLOW in over.resets or ALLOW not in base:
        return over
    over.put(ALLOW, base[ALLOW], base.place_of(ALLOW))
    return over
