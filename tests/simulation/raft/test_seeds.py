"""Clusters of 3, 5 and 7 managers live through storms; a failing seed prints the command that replays it."""

import pytest

from tests.examples import EXPLORED, soak
from tests.simulation.raft.seeds import run_seed

# Every bug that storms find (test_bugs.py) is found by one of these, or by one of the soak's harder worlds.
SEEDS, CHUNK = 180, 20


@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", [*range(0, SEEDS, CHUNK), *soak(range(SEEDS, SEEDS + EXPLORED, CHUNK))])
def test_no_seed_breaks_consensus(first: int) -> None:
    answered = 0
    for seed in range(first, first + CHUNK):
        answered += sum(one.result is not None for one in run_seed(seed).history)
    # Were nobody answered, nothing would have been checked.
    assert answered > 10 * CHUNK
