"""Which states of a volume a home lacks. Each letter is one state on the branch of that name."""

from functools import reduce
from string import ascii_letters

import pytest

from flota.specs.volumes.history import advanced, lacks, needs_choice
from flota.v1.types_pb2 import VolumeHistory
from flota.v1.volume_moves import MOVE_SERIALS
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse


def state(branches, **fields):
    history = None if branches is None else reduce(advanced, map(ord, branches), VolumeHistory())
    return MeasureVolumesResponse.Use(**{"history": history, "epoch": 2, "serial": 5} | fields)


@pytest.mark.parametrize(
    ("home", "other", "is_kept", "is_offered"),
    [
        pytest.param("aa", state("aa"), False, False, id="same"),
        pytest.param("aab", state("a"), False, False, id="earlier"),
        pytest.param("a", state("aa"), True, True, id="later"),
        pytest.param("abbb", state("aa"), True, True, id="counted past"),
        pytest.param("ab", state("ac"), True, True, id="diverged"),
        pytest.param("a", state("aa", epoch=1), True, False, id="given up"),
        pytest.param("a", state("aa", serial=0), True, False, id="incomplete"),
        pytest.param(ascii_letters, state("a"), True, False, id="too old to tell"),
        pytest.param("a", state("b", created="2026"), False, False, id="another volume"),
        pytest.param("", state("a"), False, False, id="attributes dropped"),
        pytest.param("", state("", serial=6), True, True, id="later without histories"),
        pytest.param("", state("", serial=MOVE_SERIALS + 1), False, False, id="failed move without histories"),
        pytest.param(None, state("a", serial=6), False, False, id="home of an earlier release"),
    ],
)
def test_a_state_that_the_home_lacks_is_kept(home, other, is_kept, is_offered):
    assert lacks(state(home), other) == is_kept
    assert needs_choice(state(home), other, chosen_epoch=2) == is_offered
