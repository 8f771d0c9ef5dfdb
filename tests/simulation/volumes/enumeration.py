"""The histories of outcomes.py. This module imports nothing from flota."""

from itertools import permutations

_FAULTS = [
    "move",
    "restart home 10",
    "restart home 40",
    "off home 5",
    "off home 60",
    "off other 60",
    "disk home read-only",
    "disk home system disk",
    "disk other read-only",
    "move; rsync other",
    "rsync other; off home 60",
    *(f"restore {name}" for name in ("home", "other", "managers", "home managers")),
    *(f"restore {' '.join(order)}" for order in permutations(("home", "other", "managers"))),
]
HISTORIES = [
    *(f"{mount}: {fault}" for mount in ("automatic", "manual") for fault in _FAULTS),
    *(f"single: {fault}" for fault in ("move", "move; rsync other", "restore home", "restore managers home")),
]
IN_CI = ["automatic: restart home 40", "automatic: off home 60", "automatic: restore home"]
