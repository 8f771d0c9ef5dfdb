"""The conditions that a node derives from its file systems and from OOM kills."""

import os
from itertools import count
from pathlib import Path

import pytest

from flota.base import conditions
from flota.base.files.file_systems import FileSystem, file_systems
from flota.worker.cluster.node_checks import Disks, OomKills


@pytest.fixture
def listed(monkeypatch):
    """A function that lists this test's conditions. The clock jumps 100 s per read, so they appear at once."""
    own = conditions.Conditions(count(step=100).__next__)
    for name in ("report", "retain"):
        monkeypatch.setattr(conditions, name, getattr(own, name))
    return lambda: [(one.subject, one.degraded) for one in own.listed()]


def disk(directory, free_mib, inodes=(0, 0)):
    total, free = inodes
    usage = os.statvfs_result((1 << 20, 1 << 20, 1000, free_mib, free_mib, total, free, free, 0, 255))
    return [FileSystem(directory, usage, is_read_only=False)]


def test_a_volume_disk_is_reported_nearly_full_and_then_full_with_hysteresis(listed):
    disks = Disks(Path("/state"))
    for free, degraded in ((60, []), (40, [True]), (0, [False]), (12, [False]), (60, [True]), (80, [])):
        disks.check(disk("/state/volumes", free))
        assert listed() == [("/state/volumes", one) for one in degraded]


def test_the_disk_of_the_state_directory_is_reported_only_when_nothing_is_free(listed):
    disks = Disks(Path("/state"))
    disks.check(disk("/state", 40))
    assert listed() == []
    disks.check(disk("/state", 900, inodes=(10_000, 0)))
    assert listed() == [(conditions.STATE_DIRECTORY, False)]


def test_each_file_system_is_found_once(tmp_path):
    (tmp_path / "images").mkdir()
    (tmp_path / "volumes").symlink_to("/proc")
    found = file_systems(tmp_path, tmp_path / "missing")
    assert [one.directory for one in found] == [str(tmp_path), f"{tmp_path}/volumes"]


def test_only_repeated_and_recent_oom_kills_of_a_running_task_are_reported(listed):
    counts = {}
    kills = OomKills(counts.__getitem__)
    for now, total, is_listed in ((0, 5, 0), (10, 7, 0), (20, 8, 1), (600, 8, 1), (700, 9, 0), (710, 11, 1)):
        counts["task"] = total
        kills.check({"task": "web"}, total, now)
        assert listed() == [("task", False)] * is_listed
    kills.check({}, 11, 720)
    assert listed() == []
