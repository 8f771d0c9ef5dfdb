"""Plays the same histories on this tree and on earlier releases, and lists each that got worse."""

import argparse
import re
import sys

from tests.simulation.comparison import port_settings, trees
from tests.simulation.comparison.differences import Comparison
from tests.simulation.comparison.subjects import LIFECYCLE, SUBJECTS, Subject


def compare(subject: Subject, pattern: str) -> bool:
    """Return whether each worse outcome has a reason."""
    histories = [history for history in subject.histories if re.search(pattern, history)]
    earlier = {release: trees.on_release(subject, histories, release) for release in subject.releases}
    comparisons = [Comparison(subject, release) for release in subject.releases]
    print(f"{subject.name}: playing {len(histories)} histories on this tree", flush=True)
    for history, outcome in trees.on_this_tree(subject, histories):
        for comparison in comparisons:
            if text := comparison.add(history, earlier[comparison.release][history], outcome):
                print(text, flush=True)
    for comparison in comparisons:
        print(comparison.summary())
    return not any(comparison.unexplained for comparison in comparisons)


def compare_setting(subject: Subject, value: str, pattern: str) -> bool:
    """Return whether each history keeps the promise of this value of `--wait-for-ports`."""
    histories = [history for history in subject.histories if re.search(pattern, history)]
    earlier = {release: trees.on_release(subject, histories, release) for release in subject.releases}
    comparisons = [Comparison(subject, release) for release in subject.releases]
    print(f"--wait-for-ports {value}: playing {len(histories)} histories on this tree", flush=True)
    failures = 0
    for history, outcome, broken in port_settings.play(value, histories):
        failures += bool(broken)
        for text in broken:
            print(f"BROKEN {text}", flush=True)
        for comparison in comparisons:
            comparison.add(history, earlier[comparison.release][history], outcome)
    for comparison in comparisons:
        print(comparison.counts())
    print(f"{failures} histories break the promise of --wait-for-ports {value}")
    return not failures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.comparison", description=__doc__)
    parser.add_argument("subject", nargs="?", choices=[subject.name for subject in SUBJECTS], help="default: all")
    parser.add_argument("--match", default="", metavar="REGEX", help="play only the histories that match")
    parser.add_argument("--record", action="store_true", help="instead, record the releases' outcomes for CI")
    parser.add_argument("--against", action="append", metavar="RELEASE", help="compare only with these releases")
    parser.add_argument("--wait-for-ports", choices=port_settings.VALUES, help="instead, check this setting's promise")
    arguments = parser.parse_args()
    subjects = [subject for subject in SUBJECTS if arguments.subject in (None, subject.name)]
    if arguments.against:
        subjects = [subject.against(arguments.against) for subject in subjects]
    if arguments.wait_for_ports:
        lifecycle = LIFECYCLE.against(arguments.against or LIFECYCLE.releases)
        return 0 if compare_setting(lifecycle, arguments.wait_for_ports, arguments.match) else 1
    if arguments.record:
        for subject in subjects:
            for release in subject.releases:
                trees.record(subject, release)
        return 0
    results = [compare(subject, arguments.match) for subject in subjects]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
