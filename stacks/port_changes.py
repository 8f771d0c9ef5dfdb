"""Condenses a plan's changes of published ports for people. Pure."""

import re
from collections.abc import Sequence

from flota.stacks.plan import Change

_KEY = re.compile(r"ports\[(.+)\]\.(.+)", re.DOTALL)


def condensed(changes: Sequence[Change]) -> list[Change]:
    """Replace the keys of all added and removed ports by one change, such as `ports: 80:80/tcp → 81:80/tcp`."""
    ports: dict[str, dict[str, Change]] = {}
    for change in changes:
        if match := _KEY.fullmatch(change.key):
            ports.setdefault(match[1], {})[match[2]] = change
    # The target is a part of a port's name, so only a port that is added or removed has a change of it.
    whole = {name: keys for name, keys in ports.items() if "target" in keys}
    if not whole:
        return list(changes)
    old = ", ".join(_shown(name, keys) for name, keys in whole.items() if keys["target"].old)
    new = ", ".join(_shown(name, keys) for name, keys in whole.items() if keys["target"].new)
    merged = {change: Change("ports", old or None, new or None) for keys in whole.values() for change in keys.values()}
    return list(dict.fromkeys(merged.get(change, change) for change in changes))


def _shown(name: str, keys: dict[str, Change]) -> str:
    options = (
        f"{key}={change.old or change.new}"
        for key, change in keys.items()
        if key not in ("published", "target", "protocol")
    )
    return " ".join([name, *(option for option in options if option != "mode=ingress")])
