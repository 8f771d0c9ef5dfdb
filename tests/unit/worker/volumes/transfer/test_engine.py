"""The differ and the applier, on real directories."""

import errno
import mmap
import os
import stat
import struct
from contextlib import closing, suppress
from random import Random

import pytest

from flota.worker.volumes import copy_up
from flota.worker.volumes.transfer import attributes, differ, frames, journal, system, tree
from flota.worker.volumes.transfer.applier import Applier
from flota.worker.volumes.transfer.differ import scan
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import BLOCK, CHUNK, Index
from flota.worker.volumes.transfer.mirror import Mirror as Snapshot
from flota.worker.volumes.transfer.tree import TransferError
from tests.unit.worker.volumes.transfer.trees import Mirror, account, disturb, write_at

pytestmark = pytest.mark.usefixtures("no_open_files")


@pytest.fixture(autouse=True)
def _no_syncs(request):
    if "mapped" not in request.node.name:
        request.getfixturevalue("synced")


@pytest.fixture
def source(tmp_path):
    (tmp_path / "source").mkdir()
    return tmp_path / "source"


@pytest.fixture
def mirror(source, tmp_path):
    return Mirror(source, tmp_path / "copy")


@pytest.mark.needs("root")
def test_owners_modes_links_and_extended_attributes_are_copied(source, mirror):
    (source / "inner").mkdir()
    (source / "inner/plain").write_text("made before its directory had a default ACL")
    acl = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 5, 1234, 4, 5, -1, 0x10, 5, -1, 0x20, 0, -1)
    os.setxattr(source / "inner", "system.posix_acl_default", acl)
    program = source / os.fsdecode(b"prog\xff\nram")
    program.write_text("x")
    os.chown(program, 70, 71)
    program.chmod(0o6750)
    os.setxattr(program, "security.capability", struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0))
    os.setxattr(program, "user.empty", b"")
    os.link(program, source / "inner/again")
    (source / "link").symlink_to("/nowhere")
    os.lchown(source / "link", 5, 6)
    os.mkfifo(source / "fifo")
    os.mknod(source / "socket", stat.S_IFSOCK | 0o600)
    os.chown(source, 999, 998)
    source.chmod(0o1700)
    mirror.run()
    assert account(mirror.copy) == account(source)
    (source / "inner/plain").rename(source / "inner/renamed")
    os.removexattr(program, "user.empty")
    mirror.run()
    assert account(mirror.copy) == account(source)


def test_holes_stay_holes_and_written_zeros_keep_their_space(source, mirror):
    write_at(source / "sparse", 1 << 40, b"end")
    write_at(source / "sparse", 5 * BLOCK, b"middle")
    (source / "zeros").write_bytes(bytes(CHUNK + 5))
    assert mirror.run() < 2 * CHUNK
    for name in ("sparse", "zeros"):
        here, there = (source / name).stat(), (mirror.copy / name).stat()
        assert there.st_size == here.st_size
        assert abs(there.st_blocks - here.st_blocks) <= 8
    (source / "sparse").unlink()
    (mirror.copy / "sparse").unlink()


def test_only_changed_blocks_are_sent_also_by_a_new_session(source, mirror):
    (source / "table").write_bytes(Random(1).randbytes(3 * CHUNK))
    assert mirror.run() == 3 * CHUNK
    before = (source / "table").stat()
    write_at(source / "table", CHUNK + 100, b"changed")
    os.utime(source / "table", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert mirror.run() == BLOCK
    write_at(source / "table", 7, b"changed")
    assert Mirror(source, mirror.copy).run() == BLOCK
    assert account(mirror.copy) == account(source)


def test_a_file_is_skipped_only_if_its_timestamp_predates_a_sync(source, mirror, monkeypatch):
    (source / "file").write_text("one")
    opened, pin = [], tree.pin
    monkeypatch.setattr(system, "is_in_memory", lambda descriptor: False)

    def reads(settle):
        opened.clear()
        with monkeypatch.context() as patch:
            patch.setattr(tree, "pin", lambda parent, name: opened.append(name) or pin(parent, name))
            list(mirror.differ.changes(settle))
        return "file" in opened

    monkeypatch.setattr(differ, "_MARGIN_NS", 60 * 10**9)
    assert [reads(True), reads(True)] == [True, True]
    monkeypatch.setattr(differ, "_MARGIN_NS", 0)
    assert [reads(False), reads(True), reads(False)] == [True, True, False]


def test_a_rewrite_that_keeps_the_size_and_the_modification_time_is_detected(source, mirror, monkeypatch):
    monkeypatch.setattr(differ, "_MARGIN_NS", 0)
    (file := source / "file").write_text("old")
    mirror.run(settle=True)
    before = file.stat()
    # The kernel's time stamps advance in ticks.
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        file.write_text("new")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    mirror.run()
    assert (mirror.copy / "file").read_text() == "new"


def test_a_write_to_an_already_dirty_mapped_page_is_detected(source, mirror, monkeypatch):
    monkeypatch.setattr(differ, "_MARGIN_NS", 0)
    (source / "file").write_bytes(bytes(4096))
    with (source / "file").open("r+b") as file, mmap.mmap(file.fileno(), 4096) as page:
        page[0] = 1
        mirror.run(settle=True)
        page[0] = 2
        mirror.run()
    assert (mirror.copy / "file").read_bytes()[0] == 2


@pytest.mark.parametrize("seed", range(12))
def test_an_undisturbed_pass_matches_the_source_after_any_disturbed_passes(source, mirror, seed):
    rng = Random(seed)
    for _ in range(8):
        for _ in range(12):
            disturb(source, rng)
        mirror.run(between=lambda change: rng.random() < 0.3 and disturb(source, rng))
        if rng.random() < 0.3:
            mirror = Mirror(source, mirror.copy)
        mirror.run()
        assert account(mirror.copy) == account(source)


@pytest.mark.parametrize("seed", range(6))
def test_a_staged_pass_is_completed_after_an_interruption_at_any_point(source, tmp_path, seed):
    rng, directory = Random(seed), tmp_path / "volume"
    directory.mkdir()
    mirror = Mirror(source, directory / "_data")
    for serial in range(1, 6):
        for _ in range(20):
            disturb(source, rng)
        changes = list(mirror.differ.changes(False))
        journal.stage(directory, 3, [*changes, Change(frames.END, "", serial)])
        with closing(Applier(mirror.copy, Index())) as applier:
            for change in changes[: rng.randrange(len(changes) + 1)]:
                applier.apply(change)
        journal.replay(directory)
        assert account(mirror.copy) == account(source)
        assert journal.state(directory) == (3, serial)


@pytest.mark.parametrize("swapped", ["directory", "directory/file"])
def test_a_path_that_becomes_a_symlink_during_a_pass_is_not_followed(source, mirror, tmp_path, monkeypatch, swapped):
    for root, text in ((source, "own"), (tmp_path / "outside", "secret")):
        (root / "directory").mkdir(parents=True)
        (root / "directory/file").write_text(text)
    real_stat = os.stat

    def stat_and_swap(name, **options):
        status = real_stat(name, **options)
        if name == swapped.rpartition("/")[2] and "dir_fd" in options:
            monkeypatch.setattr(os, "stat", real_stat)
            (source / swapped).rename(tmp_path / "away")
            (source / swapped).symlink_to(tmp_path / "outside" / swapped)
        return status

    monkeypatch.setattr(os, "stat", stat_and_swap)
    assert mirror.run() == 0
    mirror.run()
    assert (mirror.copy / swapped).is_symlink()


@pytest.mark.parametrize("path", ["../outside/file", "link/file", "link/../file", "..", "a//file", "/file", "."])
def test_no_change_reaches_outside_the_copy(tmp_path, path):
    for name in ("outside", "copy"):
        (tmp_path / name).mkdir()
    (tmp_path / "outside/file").write_text("kept")
    (tmp_path / "copy/link").symlink_to(tmp_path / "outside")
    before, packed = account(tmp_path / "outside"), attributes.read(tmp_path, (tmp_path / "outside/file").stat())
    for change in (
        Change(frames.CREATE, path, 0, packed),
        Change(frames.PATCH, path, 0, packed),
        Change(frames.PATCH, "link", 0, packed),
        Change(frames.PUT, "stolen", 0, attributes.hard_link(path)),
    ):
        with closing(Applier(tmp_path / "copy", Index())) as applier, pytest.raises(TransferError):
            applier.apply(change)
    with closing(Applier(tmp_path / "copy", Index())) as applier, suppress(TransferError):
        applier.apply(Change(frames.REMOVE, path))
    assert account(tmp_path / "outside") == before


def test_directories_nested_too_deep_are_refused(source, mirror, monkeypatch):
    monkeypatch.setattr(tree, "DEEPEST", 3)
    (source / "1/2/3").mkdir(parents=True)
    mirror.run()
    (source / "1/2/3/4").mkdir()
    with pytest.raises(TransferError, match="nested more than 3 deep"):
        mirror.run()


def test_an_unchanged_tree_yields_no_change_and_counts_each_inode_once(source, mirror):
    (source / "inner").mkdir()
    (source / "inner/file").write_bytes(b"x" * BLOCK + bytes(BLOCK + 5))
    (source / "link").hardlink_to(source / "inner/file")
    (source / "symlink").symlink_to("link")
    mirror.run()
    assert list(mirror.differ.changes(False)) == []
    assert tree.measure(source) == (
        sum(512 * (source / name).lstat().st_blocks for name in ("", "inner", "link", "symlink")),
        4,
    )


@pytest.mark.parametrize("can_punch", [True, False])
def test_new_holes_and_appended_zeros_reach_the_copy(source, mirror, monkeypatch, can_punch):
    def unsupported(result):
        raise OSError(errno.EOPNOTSUPP, "not supported")

    (source / "table").write_bytes(b"x" * 3 * CHUNK)
    (source / "log").write_bytes(b"x" * (CHUNK + BLOCK))
    mirror.run()
    with (source / "table").open("r+b") as file:
        system.punch_hole(file.fileno(), CHUNK - 4096, CHUNK + 8192)
    write_at(source / "log", CHUNK + BLOCK, bytes(BLOCK))
    if not can_punch:
        monkeypatch.setattr(system.libc, "fallocate", lambda *arguments: -1)
        monkeypatch.setattr(system, "checked", unsupported)
    assert mirror.run() == 3 * BLOCK
    assert account(mirror.copy) == account(source)
    with (mirror.copy / "table").open("rb") as file:
        assert os.lseek(file.fileno(), 0, os.SEEK_HOLE) == (CHUNK - 4096 if can_punch else 3 * CHUNK)


def test_short_writes_are_continued(source, mirror, monkeypatch):
    (source / "table").write_bytes(Random(0).randbytes(CHUNK + BLOCK))
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:9000], offset))
    mirror.run()


def test_a_later_pass_syncs_all_that_it_has_changed(source, mirror, synced):
    (source / "inner").mkdir()
    with closing(Applier(mirror.copy, mirror.index)) as applier:
        for edit, expected in (
            ((source / "inner/old").touch, ["*"]),
            ((source / "new").touch, ["copy", "new"]),
            ((source / "inner/old").unlink, ["inner"]),
            ((source / "inner/more").mkdir, ["inner", "more"]),
            (lambda: (source / "link").symlink_to("new"), ["*"]),
        ):
            edit()
            for directory in (source, source / "inner"):
                os.utime(directory, (1, 1))
            synced.clear()
            journal.apply(applier, [*mirror.differ.changes(False), Change(frames.END)])
            assert (synced, account(mirror.copy)) == (expected, account(source))


def test_a_change_that_is_out_of_place_is_refused(source):
    (source / "file").touch()
    opening = Change(frames.CREATE, "file", 0, attributes.read(source / "file", (source / "file").stat()))
    for changes, error in (
        *(([Change(kind)], "out of place") for kind in (frames.DATA, frames.HOLE, frames.CLOSE, frames.HELLO)),
        *(([opening, Change(kind)], "out of place") for kind in (frames.CREATE, frames.PUT, frames.REMOVE)),
        *(([opening, Change(frames.DATA, "", at, bytes(BLOCK + 1))], "no blocks") for at in (-CHUNK, 1, CHUNK - BLOCK)),
        ([opening, Change(frames.END)], "in the middle of a file"),
        ([opening._replace(path="missing/file")], "'missing/file' cannot be written"),
        ([opening._replace(path="a/" * 401 + "file")], "nested more than"),
        ([opening._replace(path="a\0")], "no name of a file"),
        ([], "has no end"),
    ):
        with closing(Applier(source, Index())) as applier, pytest.raises(TransferError, match=error):
            journal.apply(applier, changes)


def test_an_images_files_are_copied_with_their_links_and_holes(source, mirror, monkeypatch):
    (inner := source / "inner").mkdir()
    for offset, size in ((0, 5), (CHUNK, 2 * CHUNK + 5)):
        write_at(inner / "sparse", offset, Random(0).randbytes(size))
    os.truncate(inner / "sparse", 5 * CHUNK)
    (inner / "link").hardlink_to(inner / "sparse")
    (inner / "symlink").symlink_to("nowhere")
    os.mkfifo(inner / "fifo", 0o600)
    for path in (inner, *inner.iterdir()):
        os.utime(path, (1, 1), follow_symlinks=False)
    monkeypatch.chdir(mirror.copy)
    with tree.opened(source) as content:
        copy_up._copy_tree(content)
    assert account(mirror.copy / "inner") == account(inner)
    assert (mirror.copy / "inner/sparse").stat().st_blocks * 512 < 3 * CHUNK


def test_the_other_names_of_a_replaced_inode_are_linked_again(source, mirror):
    for target in ("old", "new"):
        for path in source.iterdir():
            path.unlink()
        (source / "first").symlink_to(target)
        os.link(source / "first", source / "second", follow_symlinks=False)
        mirror.run()
    assert account(mirror.copy) == account(source)


@pytest.mark.parametrize(
    ("call", "harmless"), [("listxattr", errno.EOPNOTSUPP), ("getxattr", errno.ENODATA), ("stat", errno.ENOENT)]
)
def test_an_unreadable_file_is_not_mistaken_for_a_missing_one(source, monkeypatch, call, harmless):
    def fail(*arguments, **options):
        raise OSError(number, "failed")

    (source / "file").touch()
    os.setxattr(source / "file", "user.a", b"b")
    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        number = harmless
        scan(source)
        number = errno.EIO
        with pytest.raises(tree.UnreadableFile, match="failed"):
            scan(source)


@pytest.mark.parametrize(("call", "is_removed"), [("open", True), ("unlink", True), ("pwrite", False)])
def test_a_change_that_the_disk_refuses_fails_the_pass(source, mirror, monkeypatch, call, is_removed):
    def fail(*arguments, **options):
        raise OSError(errno.EIO, "failed")

    (file := source / "inner/file").parent.mkdir()
    file.touch()
    mirror.run()
    file.write_text("new")
    changes = [Change(frames.REMOVE, "inner/file")] if is_removed else list(mirror.differ.changes(False))
    with closing(Applier(mirror.copy, mirror.index)) as applier, monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        with pytest.raises(TransferError, match="'inner/file' cannot be written: failed"):
            journal.apply(applier, changes)


def test_progress_includes_the_files_that_are_skipped(source, mirror, monkeypatch):
    monkeypatch.setattr(system, "is_in_memory", lambda descriptor: False)
    monkeypatch.setattr(differ, "_MARGIN_NS", -(10**9))
    (source / "file").write_bytes(Random(0).randbytes(4 * BLOCK))
    for _ in range(2):
        mirror.run(settle=True)
        assert mirror.differ.seen_bytes // BLOCK == 4


def test_a_file_is_refused_as_the_root_of_a_tree(source):
    (source / "file").touch()
    with pytest.raises(NotADirectoryError), tree.opened(source / "file"):
        pass
    with pytest.raises(NotADirectoryError):
        Applier(source / "file", Index())


def test_a_volumes_list_comes_changes_and_goes_with_its_tree(source, tmp_path):
    original, duplicate = tree.list_of(source), tree.list_of(tmp_path / "copy")
    with closing(Snapshot(source, tmp_path / "copy")) as snapshot:
        snapshot.start_tracking()
        for text in ("first", "second", "", "third"):
            original.write_text(text) if text else original.unlink()
            snapshot.run(settle=False)
            snapshot.sync()
            assert (duplicate.read_text() if duplicate.exists() else "") == text
            assert (
                snapshot.index.digest == scan(tmp_path / "copy", snapshot.index.seed, with_list=True).digest
                or snapshot.clones
            )
    assert (os.listdir(tmp_path / "copy"), list(scan(source).entries)) == ([], [tree.ROOT])


def test_a_sender_puts_nothing_but_a_regular_file_beside_the_copy(source):
    with closing(Applier(source, Index())) as applier:
        for path in (tree.LIST, f"{tree.LIST}/inner"):
            with pytest.raises(TransferError):
                applier.apply(Change(frames.PUT, path, 0, attributes.read(str(source), source.stat())))
    assert os.listdir(source.parent) == [source.name]
