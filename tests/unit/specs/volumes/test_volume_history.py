"""Which states of a volume a home lacks. Each letter is one state on the branch of that name."""

from functools import reduce
from string import ascii_letters

import pytest

from flota.specs.volumes.backup_states import outlasts_retention, rival, set_history
from flota.specs.volumes.history import advanced, merged
from flota.specs.volumes.states import Order, compare_directories, lacks, needs_choice
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.types_pb2 import VolumeHistory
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
        pytest.param("b", state("a"), True, False, id="unrelated"),
        pytest.param("a", state(ascii_letters, serial=6), True, True, id="home too old to tell"),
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


@pytest.mark.parametrize(
    ("first", "second", "order", "reverse"),
    [
        # Related histories decide, whatever the counters say.
        (state("ab"), state("ab", serial=9), Order.SAME, Order.SAME),
        (state("a", serial=9), state("ab"), Order.OLDER, Order.NEWER),
        (state("aa"), state("ab", serial=9), Order.FORKED, Order.FORKED),
        # Without a history, the counters decide.
        (state(""), state("a", epoch=3), Order.OLDER, Order.NEWER),
        # An unrelated history, or another volume, is never older.
        (state("a"), state("b", epoch=3), Order.UNKNOWN, Order.NEWER),
        (state("a"), state("aa", created="2026"), Order.UNKNOWN, Order.UNKNOWN),
    ],
)
def test_the_order_of_two_states(first, second, order, reverse):
    assert compare_directories(first, second) is order
    assert compare_directories(second, first) is reverse


def test_a_merged_history_is_newer_than_both_sides():
    sides = state("aabb"), state("ac")
    both = state(None, history=merged(sides[0].history, sides[1].history, ord("d")))
    assert [compare_directories(side, both) for side in sides] == [Order.OLDER, Order.OLDER]


def backup(branches, release="0.7.0"):
    made = BackupSnapshot()
    set_history(made, state(branches).history)
    if release == "0.6.0":
        made.ClearField("history")
    return made


@pytest.mark.parametrize(
    ("earlier", "newest", "is_kept", "is_rival"),
    [
        # An ancestor expires, also when it is too old to be recognized.
        (backup("a"), "ab", False, False),
        (backup("a", "0.6.0"), "ab", False, False),
        (backup(""), "ab", False, False),
        (backup("a"), ascii_letters, False, False),
        # A forked backup is kept, and a restore asks for a choice.
        (backup("ac"), "ab", True, True),
        (backup("aa", "0.6.0"), "ab", True, True),
        # An unknown one is kept, and stops no restore.
        (backup("c"), "ab", True, False),
    ],
)
def test_an_earlier_backup_is_compared_with_the_newest(earlier, newest, is_kept, is_rival):
    assert outlasts_retention(earlier, backup(newest)) == is_kept
    assert (rival(backup(newest), [earlier, backup(newest)]) is earlier) == is_rival


@pytest.mark.parametrize(("chosen_epoch", "is_rival"), [(2, False), (0, True)], ids=["failover", "resumed home"])
def test_a_backup_of_writes_that_a_failover_left_behind_stops_no_restore(chosen_epoch, is_rival):
    earlier, newest = backup("aa"), backup("ab")
    earlier.epoch, newest.epoch = 1, 2
    assert (rival(newest, [earlier, newest], chosen_epoch) is earlier) == is_rival


def test_a_backup_of_the_chosen_ones_epoch_is_a_rival_also_after_a_failover():
    earlier, newest = backup("aa"), backup("ab")
    earlier.epoch = newest.epoch = 1
    assert rival(newest, [earlier, newest], chosen_epoch=2) is earlier


def test_backups_without_a_history_are_compared_by_their_generations():
    later = BackupSnapshot(generation=5)
    assert rival(BackupSnapshot(generation=3), [later]) is later


def test_retention_keeps_a_backup_of_a_forgotten_branch_if_its_generation_is_later():
    earlier, newest = backup("a"), backup(ascii_letters)
    earlier.generation, newest.generation = 5, 3
    assert outlasts_retention(earlier, newest)


def test_retention_applies_to_a_former_origin_and_on_storage_without_a_history():
    former = backup("a")
    former.origin = "former"
    assert not outlasts_retention(former, backup("b"))
    assert not outlasts_retention(backup("a"), backup(""))


def test_a_backup_names_its_last_branch_for_an_older_release():
    made = BackupSnapshot()
    set_history(made, state("aab").history)
    assert (made.branch_id, made.branch_count) == (ord("b"), 3)
