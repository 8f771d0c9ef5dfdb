"""A snapshot is whole only if its writers were frozen throughout, and they are always thawed.

Directories take the place of control groups. Real ones are in tests/cluster/runtime/test_snapshots.py.
"""

import asyncio
import errno
import mmap
import os
import shutil
import struct
import threading
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest

from flota.rpc.errors import Unavailable
from flota.specs.volumes.free_space import Size
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import space
from flota.worker.volumes.copies import freeze, open_files, snapshot_program, snapshots
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer import (
    fanotify,
    helper,
    mirror,
    tracker,
)
from tests.unit.worker.volumes.transfer.trees import account, disturb

pytestmark = pytest.mark.usefixtures("synced")
# Longer than any test, so that only the tests' clocks end a freeze.
BUDGET = 1000


@pytest.fixture
def group(tmp_path):
    (path := tmp_path / "group").mkdir()
    (path / "freezer.state").write_text("THAWED")
    (path / "cgroup.procs").write_text("")
    return path


def test_a_freeze_has_a_deadline_and_leaves_a_paused_container_alone(group, tmp_path, monkeypatch):
    def states():
        return [(path / "freezer.state").read_text() for path in (group, paused)]

    paused, deadline, thaws, now = shutil.copytree(group, tmp_path / "paused"), tmp_path / "deadline", [], 5
    (paused / "freezer.state").write_text("FROZEN")
    monkeypatch.setattr(freeze, "now", lambda: now)
    frozen = freeze.Freeze(
        [(group, deadline), (paused, ""), (tmp_path / "ended", tmp_path / "unused")],
        BUDGET,
        lambda: thaws.append(states()),
    )
    try:
        assert frozen.begin()
        assert (states(), deadline.read_text()) == (["FROZEN"] * 2, "1005")
        now = 1004
        assert frozen.holds()
        now = 1005
        assert not frozen.holds()
    finally:
        frozen.end()
    frozen.end()
    assert (thaws, frozen.seconds, deadline.exists()) == ([["THAWED", "FROZEN"]], BUDGET, False)


def test_a_freeze_ends_by_itself(group, tmp_path):
    thawed = threading.Event()
    freeze.Freeze([(group, tmp_path / "deadline")], 0, thawed.set).begin()
    assert thawed.wait(30)
    assert (group / "freezer.state").read_text() == "THAWED"


def test_a_missing_hierarchy_does_not_count_as_frozen(tmp_path):
    with pytest.raises(FileNotFoundError):
        freeze.Freeze([(tmp_path / "flota/stack/task", "")], BUDGET, lambda: None).begin()


@pytest.mark.parametrize(
    ("requests", "holds", "expected"), [(1, True, (True, True)), (3, False, (True, False)), (99, True, (False, False))]
)
def test_a_snapshot_is_whole_only_if_the_freeze_held(group, tmp_path, monkeypatch, requests, holds, expected):
    """The writer freezes at the given request, and writes until then."""

    def set_frozen(path, frozen):
        asked.append(frozen)
        if frozen:
            (source / f"row{len(asked)}").touch()

    source, snapshot, asked, said = tmp_path / "source", tmp_path / "snapshot", [], []
    source.mkdir()
    monkeypatch.setattr(freeze, "now", count(0, 50).__next__)
    monkeypatch.setattr(freeze, "set_frozen", set_frozen)
    monkeypatch.setattr(
        freeze, "is_all_frozen", lambda path: len(asked) >= requests and (holds or not os.listdir(snapshot))
    )
    monkeypatch.setattr(helper, "say", lambda **fields: said.append(fields))
    orders = {"volumes": [(source, snapshot)]}, {"budget": BUDGET}, {"containers": [(group, tmp_path / "deadline")]}
    with suppress(StopIteration):
        snapshot_program.main(iter(orders).__next__)
    assert said[:2] == [{"ready": True}, {"thawed": True}]
    assert (said[2]["frozen"], said[2]["whole"], asked[-1]) == (*expected, False)
    assert (account(snapshot) == account(source)) == expected[0]


def test_the_files_that_a_process_can_write_are_found(group, tmp_path):
    (process := tmp_path / "process").joinpath("fdinfo").mkdir(parents=True)
    (group / "cgroup.procs").write_text(str(process))
    for inode, flags in enumerate(("0100000", "0100001", "02100002")):
        (process / f"fdinfo/{inode}").write_text(f"pos:\t0\nflags:\t{flags}\nmnt_id:\t9\nino:\t{inode}\n")
    for name, text, limit, expected in (
        ("mountinfo", "1 1 0:1 / / rw - overlay none rw\n", 3, None),
        ("maps", "", 3, None),
        ("maps", "0-1 rw-s 0 fe:00 7 /shared\n1-2 rw-p 0 fe:00 8 /private\n", 3, {1, 2, 7}),
        ("mountinfo", "1 1 0:1 / /data/inner rw - overlay none rw\n", 3, None),
        ("mountinfo", "", 2, None),
        ("fdinfo/0", "pos:\t0\nflags:\t02\n", 3, None),
    ):
        (process / name).write_text(text)
        assert open_files.writable_inodes([str(group)], limit) == expected


@pytest.mark.parametrize("clones_all", [True, False])
def test_a_file_that_cannot_be_cloned_is_copied(tmp_path, monkeypatch, clones_all, no_open_files):
    def clone(target, request, source):
        os.pwrite(target, data := os.pread(source, 9999, 0), 0)
        if any(data) and not clones_all:
            os.pwrite(target, b"?" * len(data), 0)
            raise OSError(errno.EINVAL, "cannot share extents")

    monkeypatch.setattr(mirror, "fcntl", SimpleNamespace(ioctl=clone))
    (source := tmp_path / "source").mkdir()
    with closing(mirror.Mirror(source, tmp_path / "snapshot")) as snapshot:
        assert (snapshot.clones, snapshot.needed()) == (True, Size(0, 1))
        for text in ("the first rows", "fewer rows"):
            (source / "rows").write_text(text)
            snapshot.run(settle=False)
            snapshot.finish()
            assert account(tmp_path / "snapshot") == account(source)


@pytest.fixture
def own_file_system(tmp_path):
    if not os.path.exists("/proc/sys/fs/fanotify"):
        pytest.skip("this kernel has no fanotify")
    (path := tmp_path / "source").mkdir()
    mounts.mount("none", path, "tmpfs", 0)
    yield path
    mounts.unmount(path)


@pytest.mark.needs("root", "CAP_SYS_ADMIN")
def test_a_tracked_pass_finds_each_change_and_visits_idle_files_only_after_lost_events(
    own_file_system, tmp_path, monkeypatch, no_open_files
):
    def visits_idle_files():
        snapshot.run(settle=True)
        snapshot.finish()
        assert account(tmp_path / "snapshot") == account(source)
        return snapshot._differ.seen_files == snapshot.files

    source, rng = own_file_system, Random(0)
    # A watch ignores the changes of its own process.
    monkeypatch.setattr(fanotify, "os", SimpleNamespace(**vars(os) | {"getpid": lambda: -1}))
    (source / "a/b").mkdir(parents=True)
    for name in ("idle", "mapped", "a/b/c"):
        (source / name).write_text(name)
    with closing(mirror.Mirror(source, tmp_path / "snapshot")) as snapshot, (source / "mapped").open("r+b") as file:
        snapshot.start_tracking()
        assert snapshot.is_tracking
        assert visits_idle_files()
        with mmap.mmap(file.fileno(), 0) as page:
            page[0] = 1
            snapshot.revisit([os.fstat(file.fileno()).st_ino])
            assert not visits_idle_files()
        for change in (
            lambda: (source / "c").hardlink_to(source / "a/b/c"),
            lambda: (source / "c").write_text("through its other name"),
            lambda: (source / "a").rename(source / "b"),
            lambda: (source / "b/b/c").chmod(0o600),
            lambda: (shutil.rmtree(source / "b"), (source / "b").touch()),
            *[lambda: [disturb(source, rng) for _ in range(6)]] * 12,
        ):
            change()
            assert not visits_idle_files()
        monkeypatch.setattr(fanotify, "_MAX_CHANGES", 1)
        (source / "mapped").rename(source / "renamed")
        assert [visits_idle_files(), visits_idle_files()] == [True, False]
    assert not snapshot.is_tracking


class Worker:
    """The containers and the helper process of `snapshots`. `steps` lists what they are told."""

    def __init__(self, directory):
        self.volumes, self.watchdogs, self.steps, self.answers = Volumes(directory), self, [], []
        self.snapshots = snapshots.Snapshots(self, lambda container, volume: container == "reader")

    def runs(self, container):
        return container != "ended"

    def is_paused(self, container):
        return container == "paused"

    @contextmanager
    def resting(self, containers):
        assert self.volumes.lock("data").locked()
        self.steps.append(containers)
        yield

    async def freezable(self, container):
        return SimpleNamespace(group=container, deadline_file="deadline")

    def end_freeze(self, container):
        self.steps.append(f"thaw {container}")

    async def send(self, order):
        self.steps.append(order.get("containers", next(iter(order))))

    async def answer(self):
        return self.answers.pop(0) if self.answers else {}

    async def close(self):
        self.steps.append("close")


@pytest.fixture
def worker(tmp_path, monkeypatch):
    worker = Worker(tmp_path / "volumes")
    monkeypatch.setattr(snapshots, "Helper", lambda module: worker)
    return worker


@pytest.mark.parametrize(
    ("outcome", "error"),
    [
        ({}, ""),
        ({"frozen": False}, "could not be frozen"),
        ({"whole": False}, "raise pause$"),
        ({"whole": False, "clones": False}, "XFS"),
        (None, "has ended"),
    ],
)
async def test_the_worker_freezes_running_writers_and_thaws_them_when_the_helper_cannot_freeze_again(
    worker, tmp_path, outcome, error
):
    for container in ("ended", "paused", "reader", "writer"):
        await worker.volumes.hold(container, Mount(source="data"))
    worker.answers, thaws = [{"ready": True}], ["thaw writer", "thaw paused"]
    if outcome is not None:
        worker.answers += [{"thawed": True}, {"frozen": True, "whole": True, "clones": True, "seconds": 0} | outcome]
    with pytest.raises((snapshots.NoState, Unavailable), match=error) if error else nullcontext():
        await worker.snapshots.take({"data": tmp_path}, 1)
    assert worker.steps[:4] == [
        "volumes",
        "budget",
        ["ended", "paused", "writer"],
        [("paused", ""), ("writer", "deadline")],
    ]
    assert worker.steps[4:] == (["close", *thaws] if outcome is None else [*thaws, "close"])


@pytest.mark.parametrize("end", ["full disk", "failed helper", "expiry", "restart"])
async def test_a_snapshot_is_reused_until_it_is_deleted(worker, monkeypatch, end):
    deleted, loop = asyncio.Queue(), asyncio.get_running_loop()
    monkeypatch.setattr(mounts, "delete", partial(loop.call_soon_threadsafe, deleted.put_nowait))
    await worker.snapshots.start()
    async with worker.snapshots.kept(["data"]) as first:
        first.paths[0].mkdir(parents=True)
    with suppress(space.NoSpace, Unavailable):
        async with worker.snapshots.kept(["data"]) as second:
            assert second is first
            if end == "full disk":
                raise space.NoSpace
            if end == "failed helper":
                await worker.snapshots.renew(second, 1)
            if end == "expiry":
                monkeypatch.setattr(snapshots, "_LINGER", 0)
    if end == "restart":
        await worker.snapshots.stop()
        await worker.snapshots.start()
    assert await asyncio.wait_for(deleted.get(), 30) == first.paths[0].parent
    assert worker.steps[-1] == "close"
    await worker.snapshots.stop()


@pytest.mark.parametrize("is_known", [True, False])
def test_the_last_pass_reads_the_open_files_that_changed_without_an_event(tmp_path, monkeypatch, is_known):
    def writable_inodes(groups, limit):
        rows.write_text("mapped")
        return {rows.stat().st_ino} if is_known else None

    (rows := tmp_path / "source/rows").parent.mkdir()
    rows.touch()
    closed = threading.Event()
    monkeypatch.setattr(tracker, "Watch", lambda root: SimpleNamespace(take=fanotify.Changes, close=closed.set))
    monkeypatch.setattr(snapshot_program, "_MIN_TRACKED_FILES", 2)
    monkeypatch.setattr(open_files, "writable_inodes", writable_inodes)
    monkeypatch.setattr(helper, "say", lambda **fields: None)
    orders = {"volumes": [(rows.parent, tmp_path / "snapshot")]}, {"budget": BUDGET}, {"containers": []}
    with suppress(StopIteration):
        snapshot_program.main(iter(orders).__next__)
    assert ((tmp_path / "snapshot/rows").read_text(), closed.is_set()) == ("mapped", True)


def test_a_disk_error_is_not_mistaken_for_a_lack_of_reflinks(tmp_path, monkeypatch):
    def clone(*_):
        raise OSError(errno.EIO, "failed")

    monkeypatch.setattr(mirror, "fcntl", SimpleNamespace(ioctl=clone))
    with pytest.raises(OSError, match="failed"):
        mirror.has_reflinks(tmp_path)


def test_a_network_file_system_is_not_tracked(group, tmp_path, monkeypatch):
    monkeypatch.setattr(fanotify.system, "is_local", lambda root: False)
    with closing(mirror.Mirror(group, tmp_path / "snapshot")) as snapshot:
        snapshot.start_tracking()
        snapshot.revisit([1])
        assert not snapshot.is_tracking


@pytest.mark.needs("root", "CAP_SYS_ADMIN")
@pytest.mark.parametrize("loss", ["overflow", "read error", "inner mount"])
def test_a_change_is_found_although_its_event_is_lost(own_file_system, tmp_path, monkeypatch, loss):
    def read(queue, size):
        if loss == "overflow":
            # struct fanotify_event_metadata with FAN_Q_OVERFLOW, from fanotify(7).
            return struct.pack("=IBBHQii", 24, 3, 0, 24, 0x4000, -1, 0)
        raise OSError(errno.EIO if loss == "read error" else errno.EAGAIN, "no events")

    monkeypatch.setattr(fanotify, "os", SimpleNamespace(**vars(os) | {"read": read}))
    (inner := own_file_system / "inner").mkdir()
    with ExitStack() as stack:
        if loss == "inner mount":
            mounts.mount("none", inner, "tmpfs", 0)
            stack.callback(mounts.unmount, inner)
        snapshot = stack.enter_context(closing(mirror.Mirror(own_file_system, tmp_path / "snapshot")))
        snapshot.start_tracking()
        assert snapshot.is_tracking
        for text in ("old", "newer"):
            (inner / "rows").write_text(text)
            snapshot.run(settle=False)
    assert (tmp_path / "snapshot/inner/rows").read_text() == "newer"
