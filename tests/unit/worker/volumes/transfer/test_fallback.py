"""A copy keeps its last complete state during a move, whichever step a crash interrupts."""

import os
from contextlib import suppress
from itertools import count

import pytest

from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.worker.volumes.transfer import fallback, incoming, journal


class Crash(BaseException):
    pass


def crashes(tmp_path, monkeypatch, prepare, work):
    """Yield directories in which `work` has crashed at its first sync, at its second, and so on."""
    for step in count():
        directory, syncs = tmp_path / str(step), count()
        prepare(directory)

        def sync(descriptor, syncs=syncs, step=step):
            if next(syncs) == step:
                raise Crash

        with monkeypatch.context() as patch, suppress(Crash):
            patch.setattr(os, "fsync", sync)
            work(directory)
            assert step > 2
            return
        yield directory


def put(directory, serial, text):
    (directory / "_data").mkdir(parents=True)
    (directory / "_data/table").write_text(text)
    journal.record(directory, 1, serial)


def state(directory):
    return journal.state(directory)[1], (directory / "_data/table").read_text()


def test_a_move_resumes_beside_an_intact_copy(tmp_path, monkeypatch, synced):
    def move(directory):
        (incoming.prepare(directory) / "_data/table").write_text("half of a later state")
        assert not incoming.is_complete(directory)
        incoming.discard(directory)

    for directory in crashes(tmp_path, monkeypatch, lambda directory: put(directory, 7, "whole"), move):
        move(directory)
        assert state(directory) == (7, "whole")


@pytest.mark.parametrize("serial", [0, MOVE_SERIALS + 1])
def test_both_states_of_an_earlier_releases_move_are_kept(tmp_path, monkeypatch, synced, serial):
    def prepare(directory):
        put(directory, serial, "moved")
        put(directory / "fallback", 7, "whole")

    for directory in crashes(tmp_path, monkeypatch, prepare, fallback.convert):
        fallback.convert(directory)
        assert (state(directory), state(directory / "incoming")) == ((7, "whole"), (serial, "moved"))
        assert not fallback.exists(directory)


@pytest.mark.parametrize("is_renamed_back", [False, True])
def test_an_earlier_releases_interrupted_rollback_is_finished(tmp_path, synced, is_renamed_back):
    put(tmp_path, 0, "moved")
    put(tmp_path / "fallback", 7, "whole")
    (tmp_path / "_data").rename(tmp_path / "fallback/overwritten")
    if is_renamed_back:
        (tmp_path / "fallback/_data").rename(tmp_path / "_data")
    fallback.convert(tmp_path)
    assert (state(tmp_path), sorted(os.listdir(tmp_path))) == ((7, "whole"), ["_data", "volume.json"])
