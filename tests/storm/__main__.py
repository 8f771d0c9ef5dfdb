"""python -m tests.storm [--seed N] [--minutes M] [--only FAULT…]: exits with 1 unless every count is 0."""

import argparse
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
from tests.storm import checks, faults, image
from tests.storm.storm import Storm


def main():
    kinds = {fault.__name__: fault for fault in faults.FAULTS}
    parser = argparse.ArgumentParser(prog="python -m tests.storm")
    parser.add_argument("--seed", type=int, default=random.randrange(100_000))
    parser.add_argument("--minutes", type=float, default=5.0, help="how long faults go on")
    parser.add_argument("--only", nargs="+", choices=kinds, metavar="FAULT", help=f"some of: {', '.join(kinds)}")
    options = parser.parse_args()
    chosen = [kinds[name] for name in options.only] if options.only else faults.FAULTS
    os.environ["PATH"] += f":{TOOLS['haproxy'].parent}"
    # Take the lab down in any case.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    evidence = Path(f"build/storm/{options.seed}")
    print(f"seed {options.seed}, {options.minutes:g} minutes", flush=True)
    with (
        # The lab's nodes see /var/tmp.
        tempfile.TemporaryDirectory(prefix="storm-", dir="/var/tmp") as folder,
        Lab.up(f"storm{os.getpid()}", managers=3, workers=3, load=[image.archive()], forked=True) as lab,
        Swarm(lab) as swarm,
    ):
        storm = Storm(swarm, Path(folder), options.seed)
        try:
            storm.run(options.minutes * 60, chosen, faults.WORK)
        finally:
            _keep_evidence(storm, evidence)
    text, well = checks.report(storm.record)
    (evidence / "report").write_text(f"{text}\n")
    print(f"{text}\n\nseed {options.seed}; the nodes' logs and every container's times are in {evidence}")
    return 0 if well else 1


def _keep_evidence(storm, folder):
    folder.mkdir(parents=True, exist_ok=True)
    record = storm.record
    for node in storm.lab.nodes.values():
        shutil.copy(node.disk / "log", folder / f"{node.name}.log")
    lines = [(event.began, event.what) for event in record.events]
    lines += [(event.ended, f"over: {event.what}") for event in record.events]
    lines += [(one.began, f"  a request to {one.node} fails: {one.error}") for one in record.requests if one.error]
    for run in record.runs.values():
        lines += [(run.started, f"  {run} starts"), (run.told, f"  {run} gets its stop signal")]
        lines.append((run.ended, f"  {run} {'is killed' if run.status is None else f'exits with {run.status}'}"))
    happened = sorted(line for line in lines if line[0] is not None and line[0] < float("inf"))
    timeline = "".join(f"{record.clock(moment)} {record.time_of_day(moment)} {text}\n" for moment, text in happened)
    (folder / "timeline").write_text(timeline)


if __name__ == "__main__":
    sys.exit(main())
