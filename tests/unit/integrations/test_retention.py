"""Which backups a plan's counts keep."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from flota.integrations.restic.retention import expired
from flota.specs.volumes.backup_states import is_of_former, without_former
from flota.v1.backups_pb2 import BackupSnapshot

# A Wednesday.
START = datetime(2025, 12, 31, tzinfo=UTC)


def kept(hours, counts, diverged=(), former=()):
    """`hours` has the times of the backups, the new one last."""
    times = {f"<{hour}>": START + timedelta(hours=hour) for hour in hours}
    gone = expired(times, f"<{hours[-1]}>", counts, [f"<{one}>" for one in diverged], [f"<{one}>" for one in former])
    return [hour for hour in hours if f"<{hour}>" not in gone]


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ({"last": 2}, [800, 800.5]),
        ({"hourly": 2}, [130, 800.5]),
        ({"daily": 4}, [2, 25, 130, 800.5]),
        ({"weekly": 3}, [25, 130, 800.5]),
        ({"monthly": 3}, [2, 130, 800.5]),
        ({"yearly": 2, "last": 2}, [2, 800, 800.5]),
    ],
)
def test_the_newest_backup_of_each_period_is_kept(counts, expected):
    assert kept([1, 2, 25, 130, 800, 800.5], counts) == expected


def test_the_oldest_backup_is_kept_until_a_count_is_reached():
    assert kept([1, 2, 25], {"daily": 3}) == [1, 2, 25]
    assert kept([1, 2, 25, 49], {"daily": 3}) == [2, 25, 49]


def test_a_day_that_returns_in_another_time_zone_counts_again():
    zones = {0: 0, 21: 0, 22: 9, 23: 0}
    times = {f"<{at}>": (START + timedelta(hours=at)).astimezone(timezone(timedelta(hours=zones[at]))) for at in zones}
    assert expired(times, "<23>", {"daily": 3}, (), ()) == {"<0>"}


def test_later_dates_raise_the_counts():
    assert kept([1, 25, 49, 98, 99, 73], {"daily": 1}) == [49, 98, 99, 73]


def test_spared_backups_displace_no_others():
    assert kept([1, 2, 25], {"daily": 2}) == [2, 25]
    assert kept([1, 2, 25], {"daily": 2}, former=[2]) == [1, 2, 25]
    assert kept([1, 2, 25], {"daily": 2}, diverged=[2]) == [1, 2, 25]
    assert kept([1, 2, 99, 25], {"daily": 2}) == [2, 99, 25]


def test_backups_of_the_former_swarm_expire_with_those_of_their_time():
    assert kept([1, 2, 3, 4, 5], {"last": 2}, former=[2, 4]) == [3, 4, 5]


def backup(day, origin, *former):
    time = {"seconds": int((START + timedelta(days=day)).timestamp())}
    first, *others = (one if one == "id" else (START + timedelta(days=one)).isoformat() for one in (origin, *former))
    return BackupSnapshot(time=time, origin=first, former_origins=others)


@pytest.mark.parametrize("first", [0, "id"], ids=["volume", "swarm"])
def test_a_backup_is_of_the_former_swarm_from_the_next_recovery_on(first):
    newest = backup(21, 20, 10, first)
    own = [backup(9, first), backup(15, 10, first), newest]
    former = [backup(11, first), backup(22, 10, first)]
    assert [is_of_former(one, newest) for one in (*own, *former)] == [False, False, False, True, True]
    assert without_former([*own, *former]) == own
    assert not is_of_former(backup(22, 5), newest)
