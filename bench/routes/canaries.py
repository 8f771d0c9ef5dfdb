"""Simulate how often canary analysis gives a wrong verdict: python -m bench.routes.canaries [RUNS]

Each cell is the share of RUNS seeded steps, with default limits, that reject the canary.
tests/unit/specs/rollout/simulated_canaries.py describes the requests.
"""

import sys

from tests.unit.specs.rollout.simulated_canaries import CANARIES, rejected_share

RATES = (1, 10, 100, 1000)


def main() -> None:
    runs = int(sys.argv[1]) if len(sys.argv) > 1 else 500
    print(f"| canaries rejected, of {runs} | {' | '.join(f'{rate:,} requests/s' for rate in RATES)} |")
    print(f"|{' --- |' * (len(RATES) + 1)}")
    for name, version in CANARIES.items():
        print(f"| {name} | {' | '.join(f'{100 * rejected_share(version, rate, runs):.1f} %' for rate in RATES)} |")


if __name__ == "__main__":
    main()
