"""The processor time of everyday operations, beside Docker's: `python -m bench.operations`, as root.

Each operation of catalog.py runs through each of flota's interfaces that has it, at a usual size and at a large one.
Each side and size has new swarms of one node with default settings. The peer is Docker's client on Docker Swarm.

A figure is the processor time of the command and of the node's cgroup, until the node is quiet again. It is the median
of three runs, or of fewer once they have used a second. Needs curl and restic. Cleans up after itself.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterable
from itertools import product
from pathlib import Path

from bench.notes import note
from bench.operations import fixtures, table
from bench.operations.catalog import DASHBOARD, GROUPS, OPERATIONS, PEER, Operation
from bench.operations.scene import Scene, Seconds, on_docker, on_flota
from bench.operations.table import BEFORE, FLOTA, SCALES, Figures
from bench.processor import compile_bytecode

_ROOT = Path(__file__).resolve().parents[2]
_RUNS, _ENOUGH_SECONDS = 3, 1.0


def measure(scene: Scene, operation: Operation, interface: str) -> Seconds:
    """Return the median run. Raises RuntimeError if a script fails, or if its output lacks the expected text."""
    for fixture in (*operation.size.fixtures, *([fixtures.dashboard] if interface == DASHBOARD else [])):
        scene.need(fixture)
    script, size = operation.scripts[interface], str(operation.size.at(scene.scale))
    if operation.repeats:
        scene.run(f"{operation.before}\n{script}", size=size)
    runs: list[Seconds] = []
    while len(runs) < _RUNS and sum(map(sum, runs)) < _ENOUGH_SECONDS:
        scene.run(operation.before)
        seconds, output = scene.timed(script, size=size)
        if operation.shows not in output:
            raise RuntimeError(f"the output lacks {operation.shows!r}: {output[-300:]}")
        runs.append(seconds)
    return sorted(runs, key=sum)[(len(runs) - 1) // 2]


def measure_side(
    scale: int, group: Iterable[Operation], side: str, options: argparse.Namespace, figures: Figures
) -> bool:
    """Add the figures of one lab, and return whether every operation succeeded."""
    rows = [
        (operation, interface)
        for operation in group
        if not options.only or any(text in operation.name.replace("`", "") for text in options.only)
        for interface in operation.scripts
        if (interface == PEER) == (side == PEER)
    ]
    if not rows:
        return True
    succeeded = True
    with on_docker(scale) if side == PEER else on_flota(options.before if side == BEFORE else _ROOT, scale) as scene:
        for operation, interface in rows:
            name = table.key(side, operation, interface, scale)
            try:
                seconds = figures[name] = measure(scene, operation, interface)
            except (RuntimeError, OSError, subprocess.TimeoutExpired) as error:
                note(f"{name} failed: {error}")
                succeeded = False
                continue
            note(f"{name}: command {seconds.command:.3f} s, daemons {seconds.daemons:.3f} s")
            if options.save:
                options.save.write_text(json.dumps(figures))
    return succeeded


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.operations", description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--only", action="append", metavar="TEXT", help="only operations with this in their name; may be repeated")
    add("--side", action="append", choices=(BEFORE, FLOTA, PEER), help="only this side; may be repeated")
    add("--scale", action="append", choices=SCALES, type=int, help="only this multiple of the usual size")
    add("--before", type=lambda text: Path(text).resolve(), metavar="CHECKOUT", help="also measure its flota")
    add("--save", type=Path, metavar="FILE", help="keep the figures, after every operation")
    add("--load", type=Path, metavar="FILE", nargs="+", help="report saved figures, and run nothing")
    options = parser.parse_args()
    if options.load and (options.only or options.side or options.scale or options.before or options.save):
        parser.error("--load runs nothing, so it takes no other option")
    for file in options.load or ():
        if not file.is_file():
            parser.error(f"there is no file {file}")
    if options.save and not options.save.parent.is_dir():
        parser.error(f"cannot write {options.save}: there is no folder {options.save.parent}")
    for text in options.only or ():
        if not any(text in operation.name.replace("`", "") for operation in OPERATIONS):
            parser.error(f"no operation has {text!r} in its name")
    if options.before and not (options.before / ".venv/bin/flota").exists():
        parser.error(f"{options.before} has no .venv/bin/flota (make setup creates it)")
    if BEFORE in (options.side or ()) and not options.before:
        parser.error("--side before needs --before CHECKOUT")
    if not options.load and os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    return options


def main() -> int:
    options = parse()
    figures: Figures = {}
    results = []
    if options.load:
        for file in options.load:
            figures |= json.loads(file.read_text())
    else:
        # Treat SIGTERM like Ctrl-C, so that the lab is removed.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        compile_bytecode()
        sides = options.side or [*([BEFORE] if options.before else []), FLOTA, PEER]
        # The sides alternate, because a machine's speed can vary over time.
        turns = product(options.scale or SCALES, GROUPS, sides)
        results = [measure_side(scale, group, side, options, figures) for scale, group, side in turns]
    print(table.render(figures))
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
