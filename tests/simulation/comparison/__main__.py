"""Plays the same histories on this tree and on earlier releases, and lists each that got worse."""

import argparse
import re
import sys

from tests.simulation.comparison import trees
from tests.simulation.comparison.differences import Comparison
from tests.simulation.comparison.subjects import SUBJECTS, Subject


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


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.comparison", description=__doc__)
    parser.add_argument("subject", nargs="?", choices=[subject.name for subject in SUBJECTS], help="default: all")
    parser.add_argument("--match", default="", metavar="REGEX", help="play only the histories that match")
    parser.add_argument("--record", action="store_true", help="instead, record the releases' outcomes for CI")
    arguments = parser.parse_args()
    subjects = [subject for subject in SUBJECTS if arguments.subject in (None, subject.name)]
    if arguments.record:
        for subject in subjects:
            for release in subject.releases:
                trees.record(subject, release)
        return 0
    results = [compare(subject, arguments.match) for subject in subjects]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
