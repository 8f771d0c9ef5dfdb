"""A replicated database through changes, failures and its guide: `python -m bench.replication [--example NAME]`.

The example is built and deployed unchanged on the three managers of a lab; base_image.py provides its base. A client on
a fourth node, which takes no other task, writes a numbered row every 0.1 s. The example's module lists its steps. They
take their commands from the text of docs/guides/replicated-databases.md, and a full run fails if it has left one out.

Each step begins while the first member is not the primary. It ends when all members are ready again and the client
writes. A step that fails, or waits five minutes for anything, ends the run. A step's gap is the longest time between
two acknowledged rows. After each step, every row that was ever acknowledged is looked up on each member.

Needs root, mmdebstrap and dpkg-dev. With EXAMPLE_IMAGES=DIRECTORY, later runs reuse the built image.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from bench import new_swarm
from bench.replication import results
from bench.replication.example import Example, StepFailed
from bench.replication.postgres import Postgres
from bench.replication.redis import Redis
from bench.replication.swarm import MANAGERS, Swarm
from flota.lab import LabError

EXAMPLES: dict[str, type[Example]] = {"postgres": Postgres, "redis": Redis}


def run(name: str, chosen: list[str], *, as_json: bool) -> list[str]:
    """Run an example's chosen steps, or all, in one lab, print the results, and return the missed goals."""
    workers = 1 + EXAMPLES[name].spare_nodes
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        new_swarm.up(f"b{os.getpid()}", len(MANAGERS), workers) as lab,
    ):
        example = EXAMPLES[name](Swarm(lab, Path(folder)))
        steps = {step.name: step for step in example.steps()}
        if unknown := set(chosen) - set(steps):
            raise StepFailed(f"invalid --step {unknown.pop()!r}: {name} has the steps {', '.join(steps)}")
        example.deploy()
        if not as_json:
            print(results.HEADER, flush=True)
        measured = {}
        for step in chosen or steps:
            measured[step] = example.measure(steps[step])
            if not as_json:
                print(results.row(step, measured[step]), flush=True)
            if not measured[step].recovered:
                break
    if as_json:
        print(json.dumps({step: result._asdict() for step, result in measured.items()}))
    missed = [goal for step, result in measured.items() for goal in results.missed_goals(step, result)]
    if not chosen and all(result.recovered for result in measured.values()):
        missed += [f"not run: {command}" for command in example.swarm.guide.unused(name)]
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.replication", description=__doc__.splitlines()[0])
    parser.add_argument("--example", choices=EXAMPLES, help="only this example; by default each in turn")
    parser.add_argument("--step", action="append", default=[], metavar="NAME", help="only this step; can be repeated")
    parser.add_argument("--json", action="store_true", help="one JSON object per example: {step: {rows, lost, gap, …}}")
    options = parser.parse_args()
    if options.step and not options.example:
        parser.error("--step needs --example")
    if os.geteuid() != 0:
        parser.error("root is needed to create namespaces and containers")
    # Exit as on ^C, which removes the lab.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    missed = []
    for name in [options.example] if options.example else EXAMPLES:
        try:
            missed += [f"{name}: {goal}" for goal in run(name, options.step, as_json=options.json)]
        except (LabError, TimeoutError, StepFailed, subprocess.CalledProcessError) as error:
            missed.append(f"{name}: {error}")
    for goal in missed:
        print(f"✗ {goal}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
