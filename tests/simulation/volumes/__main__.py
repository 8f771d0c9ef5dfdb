"""Checks the seeds of restore_storm.py from FIRST up to END: python -m tests.simulation.volumes FIRST END"""

import sys

from tests.simulation.seed_runs import check_seeds, prepare_process
from tests.simulation.virtual_time import run
from tests.simulation.volumes.restore_storm import storm

if __name__ == "__main__":
    prepare_process()
    match sys.argv[1:]:
        case [first, end] if first.isdecimal() and end.isdecimal():
            sys.exit(not check_seeds(range(int(first), int(end)), lambda seed: run(storm(seed))))
    sys.exit(__doc__)
