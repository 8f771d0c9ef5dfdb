"""A copy keeps its last complete state during a move, whichever step a crash interrupts."""

import os
from contextlib import suppress
from itertools import count

import pytest

from flota.worker.volumes.transfer import fallback, journal, system
from flota.worker.volumes.transfer.receiver import Passes, recover
from tests.unit.worker.volumes.transfer.trees import account


class Crash(BaseException):
    pass


@pytest.mark.parametrize("then", ["promotion", "another move"])
def test_the_complete_state_is_recovered_after_a_crash_at_any_step(then, tmp_path, monkeypatch):
    monkeypatch.setattr(system, "sync_file_system", lambda descriptor: None)

    def move(directory):
        Passes(directory, 2, whole=False, held=False, recorded=True).applier.close()
        journal.record(directory, 2, 0)
        (directory / "_data/table").write_text("half of a later state")

    for step in count():
        directory = tmp_path / str(step)
        (directory / "_data").mkdir(parents=True)
        (directory / "_data/table").write_text("whole")
        journal.record(directory, 1, 7)
        whole, syncs = account(directory / "_data"), count()

        def sync(descriptor, syncs=syncs, step=step):
            if next(syncs) == step:
                raise Crash

        monkeypatch.setattr(os, "fsync", sync)
        with suppress(Crash):
            move(directory)
            recover(directory)
            break
        if then == "another move":
            move(directory)
        recover(directory)
        assert (journal.state(directory), account(directory / "_data")) == ((1, 7), whole)
        assert not fallback.exists(directory)
    assert step > 5
