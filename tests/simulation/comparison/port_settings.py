"""Plays the life cycle's histories on this tree with `--wait-for-ports` set. This module imports nothing from flota.

A user who sets it chooses other outcomes than the default's, so they need no reasons. They must keep its promise.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from tests.simulation.comparison import trees
from tests.simulation.comparison.subjects import LIFECYCLE, Outcome

# The programs listen on port 80.
VALUES = ("none", "80")
_SUBJECT = replace(LIFECYCLE, player="tests.simulation.lifecycle.port_settings")
_BROKEN = "broken promise: "


def play(value: str, histories: Sequence[str]) -> Iterator[tuple[str, Outcome, list[str]]]:
    """Yield each history with its outcome and the promises that it broke."""
    with_setting = [history.replace("--unusual", f"--unusual --wait-for-ports={value}") for history in histories]
    for history, (played, outcome) in zip(histories, trees.on_this_tree(_SUBJECT, with_setting), strict=True):
        broken = [f"'{played}': {name.removeprefix(_BROKEN)}" for name in outcome if name.startswith(_BROKEN)]
        yield history, {name: amount for name, amount in outcome.items() if not name.startswith(_BROKEN)}, broken
