"""Plays the comparison's histories with a value of `--wait-for-ports`, and checks what that value promises."""

from collections.abc import Iterator
from itertools import filterfalse, pairwise
from math import inf

from tests.simulation.lifecycle.commands import play
from tests.simulation.lifecycle.guarantees import is_listed, never_worse_than_swarm
from tests.simulation.lifecycle.histories import parse
from tests.simulation.lifecycle.outcomes import measure
from tests.simulation.lifecycle.programs import behaviour_of
from tests.simulation.lifecycle.record import Record

_WAITING_COMMANDS = ("create", "update", "rollback", "restart", "start", "scale")


def outcome(history: str) -> dict[str, float]:
    """Return the usual measures, and a measure of 1 for each broken promise, whose name describes it."""
    record = play(parse(f"{history}; settle"))
    check = worse_than_swarm if record.flags["wait_for_ports"] == "none" else hung_versions_that_pass
    return measure(record) | {f"broken promise: {text}": 1 for text in check(record)}


def worse_than_swarm(record: Record) -> Iterator[str]:
    """With `none`, a change does as well as in the model of Swarm, and no port fails it."""
    for _, text, *_ in filterfalse(is_listed, never_worse_than_swarm(record)):
        yield text
    for command in record.during(0, inf, *_WAITING_COMMANDS):
        if command.status == 1 and "listen" in command.output.replace("never-listens", ""):
            yield f"`{command}` fails because of a port: {command.output}"


def hung_versions_that_pass(record: Record) -> Iterator[str]:
    """With a list, no change succeeds while a task of its version hangs, and no such task gets traffic."""
    commands = record.during(0, inf, *_WAITING_COMMANDS)
    successes = [(command.end, f"`{command}` exits with 0") for command in commands if command.status == 0]
    for old, new in pairwise(record.claims):
        if new.update_state.endswith("completed") and (old.image, old.update_state) != (new.image, new.update_state):
            successes.append((new.start, f"the change to {new.image} is completed"))
    for time, success in successes:
        claim = record.claim_at(time)
        runs = [run for run in record.runs if run.image == claim.image and run.started < time]
        is_hung = behaviour_of(claim.image).listens_after == inf or record.hung_since.get(claim.image, inf) < time
        if is_hung and claim.replicas != 0 and any(run.is_alive(time) and run.answers_from == inf for run in runs):
            yield f"{success}, although a task of it hangs"
    for run in record.runs:
        if run.answers_from == inf and record.routings_to(run):
            yield f"{run} gets traffic, although it never listens"
