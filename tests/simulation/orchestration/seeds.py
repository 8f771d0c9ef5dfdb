"""Chooses the seeds for the randomized simulations in this folder."""

from tests import examples

# Each simulation takes seconds, so run only a tenth of the requested seeds.
EXPLORED = examples.EXPLORED // 10


def seeds(always: int) -> list[object]:
    """Return one short seed, `always` in all for CI, and the rest up to N/10 for `make soak SEEDS=N`."""
    return [0, *examples.slow(range(1, always)), *examples.soak(range(always, EXPLORED))]
