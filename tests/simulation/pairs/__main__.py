"""Checks the seeds from FIRST up to END, or shows the timeline of one history.

python -m tests.simulation.pairs 0 2000
python -m tests.simulation.pairs 'db copied+implicit 1; app reads+bind 1; power db 45 +0'
"""

import sys

from tests.simulation.pairs.histories import generate
from tests.simulation.pairs.player import play
from tests.simulation.seed_runs import check_seeds, prepare_process

if __name__ == "__main__":
    prepare_process()
    match sys.argv[1:]:
        case [first, end] if first.isdecimal() and end.isdecimal():
            sys.exit(not check_seeds(range(int(first), int(end)), lambda seed: play(generate(seed))))
        case [history]:
            print(*play(history).timeline, sep="\n")
        case _:
            sys.exit(__doc__)
