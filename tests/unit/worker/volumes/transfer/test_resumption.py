"""An interrupted sync cycle leaves the copy as it was, and the next one sends only the blocks that are missing."""

import os
from contextlib import closing, suppress
from random import Random

import pytest

from flota.specs.volumes.free_space import Size
from flota.v1.volume_transfers_pb2 import AdoptCopyRequest, MeasureVolumesRequest
from flota.worker.volumes import space
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volume, Volumes
from flota.worker.volumes.transfer import frames, journal, references, resumption
from flota.worker.volumes.transfer.calls import TransferCalls
from flota.worker.volumes.transfer.differ import Differ, scan
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import BLOCK, CHUNK
from flota.worker.volumes.transfer.receiver import Passes
from flota.worker.volumes.transfer.tree import TransferError
from tests.unit.worker.volumes.transfer.trees import account, interrupted, write_at

pytestmark = pytest.mark.usefixtures("synced")
# In the order of a pass, which is not that of the strings.
FILES = ("a/x", "a.1", "b", "c")


class Pair:
    """An empty copy with serial 5, and a source with four files of two blocks."""

    def __init__(self, place):
        self.copies = Copies(Volumes(place / "volumes"))
        self.copies.volumes.create_files(Volume("db.copy", "2026-01-01T00:00:00+00:00", copy_of="h", epoch=1, serial=5))
        self.copy, self.source = place / "volumes/db.copy", place / "source"
        (self.source / "a").mkdir(parents=True)
        for name in FILES:
            self.write(name)

    def write(self, name, version=0):
        (self.source / name).write_bytes(Random(f"{name} {version}").randbytes(2 * BLOCK))

    def send(self, cut_after=None, held=False, meanwhile=lambda: None):
        """Make an attempt, which is cut after so many frames with blocks. Return the number of blocks on the line."""

        def changes():
            sent = references.with_references(differ.changes(False), received, differ.index.seed)
            for change in interrupted(sent, cut_after) if cut_after else sent:
                if change.kind in (frames.DATA, frames.SPARSE_DATA):
                    sizes.append(len(change.data))
                yield change
            yield Change(frames.END, "", 6, differ.index.digest.to_bytes(16))

        passes, sizes = Passes(self.copy, 1, whole=True, held=held, recorded=True), []
        differ = Differ(self.source, scan(self.copy / "_data", passes.applier.index.seed))
        received = {block for frame in passes.received.offer() for block in references.hashes_in(frame)}
        meanwhile()
        with closing(passes.applier), suppress(EOFError):
            passes.store(Change(frames.BEGIN, "", 1), passes.received.restore(changes()))
        return sum(sizes) // BLOCK

    def is_untouched(self):
        return journal.state(self.copy) == (1, 5) and not os.listdir(self.copy / "_data")

    def is_complete(self):
        is_same = account(self.copy / "_data") == account(self.source)
        return is_same and journal.state(self.copy) == (1, 6) and not resumption.disk_usage(self.copy)

    async def measure(self):
        return await TransferCalls(self.copies, None, None).MeasureVolumes(MeasureVolumesRequest(names=["db"]), None)


@pytest.fixture
def pair(tmp_path):
    return Pair(tmp_path)


@pytest.mark.parametrize(("cuts", "expected"), [((1, 2, 3), [2, 2, 2, 2]), ((3, 1, 2), [6, 0, 0, 2])])
def test_each_block_is_sent_once_wherever_the_attempts_end(pair, cuts, expected):
    sent = [pair.send(cut) for cut in cuts]
    assert pair.is_untouched()
    assert [*sent, pair.send()] == expected
    assert pair.is_complete()


def test_a_source_that_has_changed_meanwhile_arrives_as_it_is_now(pair):
    pair.send(3)
    write_at(pair.source / "a/x", BLOCK, b"changed")
    (pair.source / "a.1").unlink()
    (pair.source / "a.1").mkdir()
    write_at(pair.source / "sparse", CHUNK, (pair.source / "b").read_bytes())
    (pair.source / "b").unlink()
    assert pair.send() == 1 + 2
    assert pair.is_complete()


def test_outdated_blocks_do_not_pile_up(pair):
    for version in range(5):
        pair.write("a/x", version)
        pair.send(2)
    resumption.collect(pair.copy)
    assert resumption.disk_usage(pair.copy) // BLOCK == 4


def test_a_held_pass_is_not_sent_again_if_another_volume_of_its_cycle_was_interrupted(pair):
    assert pair.send(held=True) == 8
    assert not journal.release(pair.copy, 5)
    assert pair.is_untouched()
    assert pair.send() == 0
    assert pair.is_complete()


@pytest.mark.parametrize("damage", ["cut", "zeros", "noise", "header"])
def test_a_crash_that_damages_the_blocks_costs_only_their_transfer(pair, damage):
    pair.send(1)
    pair.send(3)
    unfinished = pair.copy / resumption.UNFINISHED
    if damage == "cut":
        os.truncate(unfinished, 3 * BLOCK)
    else:
        noise = bytes(2 * BLOCK) if damage == "zeros" else Random(0).randbytes(100)
        write_at(unfinished, 0 if damage == "header" else 3 * BLOCK, noise)
    assert 2 < pair.send() <= 6
    assert pair.is_complete()


def test_a_block_that_changes_after_its_offer_is_not_stored(pair):
    pair.send(3)
    with pytest.raises(TransferError, match="has changed on the disk"):
        pair.send(meanwhile=lambda: write_at(pair.copy / resumption.RECEIVED, BLOCK, b"damaged"))
    assert pair.is_untouched()
    assert pair.send() == 8


def test_a_reference_to_an_unknown_block_is_refused(pair):
    with pytest.raises(TransferError, match="has not received"):
        list(resumption.ReceivedBlocks(pair.copy, 1).restore([Change(frames.KNOWN_DATA, data=bytes(16))]))


async def test_the_blocks_count_as_space_for_their_transfer_and_give_way_on_a_full_disk(pair, monkeypatch):
    pair.send(3)
    monkeypatch.setattr(space, "room", lambda place: Size(0, 0))
    assert (await pair.measure()).free_bytes // BLOCK == 6
    with pytest.raises(space.NoSpace):
        pair.send()
    assert pair.is_untouched()
    assert not resumption.disk_usage(pair.copy)


async def test_a_promotion_takes_the_last_complete_state_and_deletes_the_blocks(pair):
    pair.send(3)
    pair.send(1)
    await pair.copies.adopt(AdoptCopyRequest(name="db", home_id="h", epoch=1, serial=5, new_epoch=2))
    volume = pair.copies.volumes.directory / "db"
    assert (os.listdir(volume / "_data"), list(volume.glob("journal*"))) == ([], [])


@pytest.mark.parametrize(("hours", "is_kept"), [(23, True), (25, False)])
async def test_blocks_that_no_pass_continues_are_deleted_after_a_day(pair, hours, is_kept):
    pair.send(3)
    unfinished = pair.copy / resumption.UNFINISHED
    then = unfinished.stat().st_mtime - hours * 3600
    os.utime(unfinished, (then, then))
    await pair.measure()
    assert unfinished.exists() == is_kept
