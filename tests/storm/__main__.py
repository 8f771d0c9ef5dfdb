"""python -m tests.storm [--seed N] [--minutes M] [--part PART] [--only FAULT…]: fails unless every count is 0."""

import argparse
import itertools
import os
import random
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from flota.lab import Lab
from tests.cluster.swarm import Swarm
from tests.needs import TOOLS
from tests.storm import checks, faults, image, recovery, volumes, week
from tests.storm.storm import Storm

PARTS = {"services": faults.FAULTS, "volumes": volumes.FAULTS, "releases": week.EPISODES}
# The class and the checks of each part.
_KINDS = {
    "services": (Storm, checks.ROWS),
    "volumes": (volumes.VolumeStorm, volumes.ROWS),
    "releases": (week.WeekStorm, week.ROWS),
}


def main():
    kinds = list(dict.fromkeys(fault.__name__ for some in PARTS.values() for fault in some))
    parser = argparse.ArgumentParser(prog="python -m tests.storm")
    parser.add_argument("--seed", type=int, default=random.randrange(100_000))
    parser.add_argument("--minutes", type=float, default=5.0, help="how long faults go on, in each part")
    parser.add_argument("--part", choices=[*PARTS, "recovery"], help="only this one")
    parser.add_argument("--only", nargs="+", choices=kinds, metavar="FAULT", help=f"some of: {', '.join(kinds)}")
    options = parser.parse_args()
    os.environ["PATH"] += f":{TOOLS['haproxy'].parent}"
    # Take the lab down in any case.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    outcomes = []
    for part in [options.part] if options.part else PARTS:
        if chosen := [fault for fault in PARTS.get(part, ()) if fault.__name__ in (options.only or kinds)]:
            outcomes.append(_run(part, chosen, options.seed, options.minutes))
    if options.part in (None, "recovery") and not options.only:
        outcomes.append(recovery.run(Path("build/storm/recovery")))
    if not outcomes:
        parser.error(f"the part {options.part} has none of these faults")
    return 0 if all(outcomes) else 1


def _run(part, chosen, seed, minutes):
    """Whether all is well."""
    kind, rows = _KINDS[part]
    evidence = Path(f"build/storm/{seed}{'' if part == 'services' else f'-{part}'}")
    print(f"{part}: seed {seed}, {minutes:g} minutes", flush=True)
    with (
        # The lab's nodes see /var/tmp.
        tempfile.TemporaryDirectory(prefix="storm-", dir="/var/tmp") as folder,
        Lab.up(f"storm{os.getpid()}", managers=3, workers=3, load=[image.archive()], forked=True) as lab,
        Swarm(lab) as swarm,
    ):
        storm = kind(swarm, Path(folder), seed)
        try:
            storm.run(minutes * 60, chosen, *((faults.WORK,) if part == "services" else ()))
        finally:
            _keep_evidence(storm, evidence)
    text, well = checks.report(storm.record, rows)
    text += f"\n\n{volumes.summary(storm.record)}" if part == "volumes" else ""
    (evidence / "report").write_text(f"{text}\n")
    print(f"{text}\n\nseed {seed}; the nodes' logs and every container's times are in {evidence}\n")
    return well


def _keep_evidence(storm, folder):
    folder.mkdir(parents=True, exist_ok=True)
    record = storm.record
    for node in storm.lab.nodes.values():
        shutil.copy(node.disk / "log", folder / f"{node.name}.log")
    lines = [(event.began, event.what) for event in record.events]
    lines += [(event.ended, f"over: {event.what}") for event in record.events]
    lines += [(one.began, f"  a request to {one.node} fails: {one.error}") for one in record.requests if one.error]
    for before, reading in itertools.pairwise(record.readings):
        lines += [(reading.at, f"  status lists: {one.text}") for one in reading.problems if one not in before.problems]
        lines += [(reading.at, f"  status drops: {one.text}") for one in before.problems if one not in reading.problems]
    for run in record.runs.values():
        lines += [(run.started, f"  {run} starts"), (run.told, f"  {run} gets its stop signal")]
        lines.append((run.ended, f"  {run} {'is killed' if run.status is None else f'exits with {run.status}'}"))
    happened = sorted(line for line in lines if line[0] is not None and line[0] < float("inf"))
    timeline = "".join(f"{record.clock(moment)} {record.time_of_day(moment)} {text}\n" for moment, text in happened)
    (folder / "timeline").write_text(timeline)
    (folder / "services").write_text("".join(record.states))


if __name__ == "__main__":
    sys.exit(main())
