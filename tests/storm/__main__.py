"""python -m tests.storm [--seed N] [--minutes M] [--part PART] [--only FAULT…]: fails unless every count is 0."""

import argparse
import itertools
import os
import random
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.cluster.swarm import LabSwarm
from tests.needs import TOOLS
from tests.storm import bugs, checks, faults, flows, growth, machines, recovery, roles, upgrade, volumes, week, year
from tests.storm.storm import Storm

PARTS = {
    "services": faults.FAULTS,
    "volumes": volumes.FAULTS,
    "releases": week.EPISODES,
    "upgrade": upgrade.FAULTS,
    "flows": flows.FAULTS,
}
# The class and the checks of each part.
_KINDS = {
    "services": (Storm, checks.ROWS),
    "volumes": (volumes.VolumeStorm, volumes.ROWS),
    "releases": (week.WeekStorm, week.ROWS),
    "upgrade": (upgrade.UpgradeStorm, checks.ROWS),
    "flows": (flows.FlowStorm, flows.ROWS),
    "year": (year.YearStorm, year.ROWS),
}
_REPLACEMENTS = {"year": year.SHORT_HISTORY, "flows": flows.KEY_ROTATION}
_MINUTES = 5.0


def main():
    kinds = list(dict.fromkeys(fault.__name__ for some in PARTS.values() for fault in some))
    parser = argparse.ArgumentParser(prog="python -m tests.storm")
    parser.add_argument("--seed", type=int, default=random.randrange(100_000))
    parser.add_argument("--minutes", type=float, help="how long faults go on in each part, or how long the year takes")
    parser.add_argument(
        "--part", choices=[*PARTS, "recovery", "roles", "year"], help="only this one; year runs only so"
    )
    parser.add_argument("--only", nargs="+", choices=kinds, metavar="FAULT", help=f"some of: {', '.join(kinds)}")
    parser.add_argument("--bugs", choices=bugs.STORMS, help="run this storm with seeded bugs: each must be caught")
    options = parser.parse_args()
    machines.isolate_mounts()
    os.environ["PATH"] += f":{TOOLS['haproxy'].parent}"
    # Turn SIGTERM into KeyboardInterrupt, so that the lab is still torn down.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.bugs:
        return 0 if _run_seeded(options.bugs) else 1
    if options.part == "year":
        return 0 if _run("year", (), options.seed, year.MINUTES if options.minutes is None else options.minutes) else 1
    outcomes = []
    minutes = _MINUTES if options.minutes is None else options.minutes
    for part in [options.part] if options.part else PARTS:
        if chosen := [fault for fault in PARTS.get(part, ()) if fault.__name__ in (options.only or kinds)]:
            outcomes.append(_run(part, chosen, options.seed, minutes))
    if options.part in (None, "recovery") and not options.only:
        outcomes.append(recovery.run(Path("build/storm/recovery")))
    if options.part in (None, "roles") and not options.only:
        outcomes.append(roles.run(options.seed, minutes, Path(f"build/storm/{options.seed}-roles")))
    if not outcomes:
        parser.error(f"the part {options.part} has none of these faults")
    return 0 if all(outcomes) else 1


def _run(part, chosen, seed, minutes):
    """Run one storm, and return whether all its checks passed."""
    evidence = Path(f"build/storm/{seed}{'' if part == 'services' else f'-{part}'}")
    return checks.report(_storm(part, chosen, seed, minutes, evidence), _KINDS[part][1])[1]


def _run_seeded(name):
    """Whether every seeded bug of this storm is caught by the expected check."""
    seeded, evidence = bugs.STORMS[name], Path(f"build/storm/bugs-{name}")
    record = _storm(seeded.part, seeded.faults, 1, 0, evidence, seeded)
    text, all_caught = bugs.table(seeded, record, _KINDS[seeded.part][1])
    (evidence / "caught").write_text(f"{text}\n")
    print(text)
    return all_caught


def _storm(part, chosen, seed, minutes, evidence, seeded=None):
    """Run one storm, print its report, and return its record."""
    kind, rows = _KINDS[part]
    print(f"{part}: seed {seed}, {f'{len(seeded.bugs)} seeded bugs' if seeded else f'{minutes:g} minutes'}", flush=True)
    with ExitStack() as stack:
        # The lab's nodes see /var/tmp.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="storm-", dir="/var/tmp")))
        python = upgrade.previous_python(folder / "release") if part == "upgrade" else None
        replacements = _REPLACEMENTS.get(part, {}) | (seeded.replacements() if seeded else {})
        booted = machines.booted(replacements, python, tls_clocks=part == "year", small=part == "flows")
        lab, hardware = stack.enter_context(booted)
        storm = kind(stack.enter_context(LabSwarm(lab)), folder, seed, hardware)
        if seeded:
            storm.timeout, storm.script = seeded.timeout, chosen
        stack.callback(_keep_evidence, storm, evidence)
        storm.run(minutes * 60, chosen)
    text, _ = checks.report(storm.record, rows)
    text += f"\n\n{volumes.summary(storm.record)}" if part == "volumes" else ""
    text += f"\n\n{growth.table(storm.record.samples)}" if part == "year" else ""
    (evidence / "report").write_text(f"{text}\n")
    print(f"{text}\n\nseed {seed}; the nodes' logs and every container's times are in {evidence}\n")
    return storm.record


def _keep_evidence(storm, folder):
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    record = storm.record
    for node in storm.lab.nodes.values():
        shutil.copy(node.disk / "log", folder / f"{node.name}.log")
    lines = [(event.began, event.what) for event in record.events]
    lines += [(moment, f"  {text}") for moment, text in record.remarks]
    lines += [(event.ended, f"over: {event.what}") for event in record.events]
    lines += [(one.began, f"  a request to {one.node} fails: {one.error}") for one in record.requests if one.error]
    for before, reading in itertools.pairwise(record.readings):
        lines += [(reading.at, f"  status lists: {one}") for one in reading.problems if one not in before.problems]
        lines += [(reading.at, f"  status drops: {one}") for one in before.problems if one not in reading.problems]
    for run in record.runs.values():
        lines += [(run.started, f"  {run} starts"), (run.told, f"  {run} gets its stop signal")]
        lines.append((run.ended, f"  {run} {'is killed' if run.status is None else f'exits with {run.status}'}"))
    happened = sorted(line for line in lines if line[0] is not None and line[0] < float("inf"))
    timeline = "".join(f"{record.clock(moment)} {record.time_of_day(moment)} {text}\n" for moment, text in happened)
    (folder / "timeline").write_text(timeline)
    for name, text in record.files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


if __name__ == "__main__":
    sys.exit(main())
