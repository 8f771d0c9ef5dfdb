"""The state machine of a stack's release."""

from collections import defaultdict
from pathlib import Path

from flota.specs.stacks.stack_releases import TRANSITIONS, Event, next_state, state_name

MANUAL = Path(__file__).parents[3] / "docs/internals/orchestration.md"


def test_the_manual_has_the_table_of_transitions():
    rows = []
    for event in Event:
        sources = defaultdict(list)
        for state in TRANSITIONS:
            if (target := next_state(state, event)) is not None:
                sources[target].append(state_name(state))
        rows += [f"| {event.value} | {', '.join(names)} | {state_name(to)} |" for to, names in sources.items()]
    rows = [row.replace("deploying, command, canary, stuck, held", "active") for row in rows]
    assert MANUAL.read_text().partition("| next state |\n")[2].partition("\n\n")[0].splitlines()[1:] == rows
