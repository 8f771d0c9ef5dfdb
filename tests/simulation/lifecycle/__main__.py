"""Checks random histories, or shows the timeline of one.

python -m tests.simulation.lifecycle 0 20000
python -m tests.simulation.lifecycle 'create slow --publish; scale 3'
"""

import sys
import traceback
from collections import defaultdict

from tests.simulation.lifecycle.commands import play
from tests.simulation.lifecycle.guarantees import violations
from tests.simulation.lifecycle.histories import History, generate, parse, shrink
from tests.simulation.seed_runs import prepare_process

# The number of failing seeds that are shrunk for each check.
_EXAMPLES = 1
_PROGRESS_INTERVAL = 500


def _failures(history: History) -> dict[str, str]:
    try:
        return violations(play(history, until_rest=True))
    except Exception:  # noqa: BLE001 - one history must not end a long run
        return {"no_exception": traceback.format_exc()}


def check_seeds(seeds: range) -> bool:
    failures = defaultdict(list)
    for count, seed in enumerate(seeds, 1):
        for check, violation in _failures(generate(seed)).items():
            failures[check].append(seed)
            print(f"seed {seed}: '{'; '.join(generate(seed))}'\n  {check}: {violation}", flush=True)
        if count % _PROGRESS_INTERVAL == 0:
            print(f"{count} of {len(seeds)} histories are checked", flush=True)
    for check, failing in failures.items():
        print(f"{check} fails for {len(failing)} seeds, such as {failing[:8]}")
        for seed in failing[:_EXAMPLES]:
            history = shrink(generate(seed), lambda history, check=check: check in _failures(history))
            print(f"  '{'; '.join(history)}'\n    {_failures(history)[check]}", flush=True)
    print(f"{len(set().union(*failures.values()))} of {len(seeds)} histories violate a guarantee")
    return not failures


def show(history: History) -> bool:
    record = play(history, until_rest=True)
    print(record.timeline())
    for check, violation in violations(record).items():
        print(f"{check}: {violation}")
    return not violations(record)


if __name__ == "__main__":
    prepare_process()
    match sys.argv[1:]:
        case [first, end]:
            sys.exit(not check_seeds(range(int(first), int(end))))
        case [script]:
            sys.exit(not show(parse(script)))
    sys.exit(__doc__)
