"""Incremental passes, which visit only paths that the kernel has reported, miss no change on any file system."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from flota.worker.volumes.copies import open_files
from flota.worker.volumes.transfer.mirror import Mirror
from tests import needs
from tests.unit.worker.volumes.transfer.trees import account

# Runs each line of its input. A watch ignores the changes of its own process.
WRITER = """
import mmap, os, random, shutil, sys
from pathlib import Path
from tests.unit.worker.volumes.transfer.trees import disturb
os.chdir(sys.argv[1])
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""


@pytest.fixture(scope="module", params=["tmpfs", "ext4", "xfs", "btrfs"])
def disk(request, tmp_path_factory):
    kind, path = request.param, tmp_path_factory.mktemp("disk")
    options = ["-t", "tmpfs", "none"]
    if kind != "tmpfs":
        needs.require(f"mkfs.{kind}")
        if not Path("/dev/loop-control").exists():
            pytest.skip("this machine has no loop devices")
        with (image := tmp_path_factory.mktemp("image") / kind).open("wb") as file:
            file.truncate(512 << 20)
        subprocess.run([f"mkfs.{kind}", "-q", image], check=True, capture_output=True)
        options = ["-o", "loop", image]
    mounted = subprocess.run(["mount", *options, path], capture_output=True, text=True, check=False)
    if "unknown filesystem type" in mounted.stderr:
        pytest.skip(f"this kernel has no {kind}")
    mounted.check_returncode()
    yield path
    subprocess.run(["umount", path], check=True)


class TrackedVolume:
    """A volume with 20 idle files, a process that writes to it, and its tracked snapshot."""

    def __init__(self, place, writer):
        self.volume, self.snapshot, self.group = place / "volume", place / "snapshot", place / "group"
        self.writer = writer
        self.group.mkdir()
        (self.group / "cgroup.procs").write_text(str(writer.pid))
        self.do("os.mkdir('idle'); [Path(f'idle/{n}').write_bytes(bytes(4096)) for n in range(20)]")
        self.mirror = Mirror(self.volume, self.snapshot)
        self.mirror.start_tracking()
        assert self.mirror.is_tracking
        self.mirror.run(settle=True)
        self.mirror.finish()

    def do(self, line):
        print(line, file=self.writer.stdin, flush=True)
        assert self.writer.stdout.readline()

    def last_pass(self):
        """Run a pass, check that the snapshot equals the volume, and return the number of paths visited."""
        self.mirror.revisit(open_files.writable_inodes([str(self.group)], 1000))
        self.mirror.run(settle=False)
        self.mirror.finish()
        assert account(self.snapshot) == account(self.volume)
        return self.mirror._differ.seen_files


@pytest.fixture
def scene(disk, monkeypatch):
    # The host's own mounts are not those of a container.
    monkeypatch.setattr(open_files, "_INNER_OVERLAY", re.compile(rb"(?!)"))
    place = Path(tempfile.mkdtemp(dir=disk))
    (place / "volume").mkdir()
    command = [sys.executable, "-c", WRITER, place / "volume"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer:
        scene = TrackedVolume(place, writer)
        with closing(scene.mirror):
            yield scene
    shutil.rmtree(place)


def test_each_kind_of_change_is_found_without_visiting_idle_files(scene):
    for change in (
        "pass",
        "Path('idle/1').write_text('rewritten'); os.utime('idle/1', (0, 0))",
        "os.chmod('idle/2', 0o600); os.chown('idle/3', 7, 8); os.truncate('idle/4', 1); os.unlink('idle/5')",
        "os.makedirs('a/b'); Path('a/b/file').write_text('new'); os.link('idle/6', 'a/b/link')",
        "os.rename('a', 'z'); Path('z/b/link').write_text('through its other name')",
        "os.mkdir('brief'); os.link('idle/7', 'brief/x'); Path('brief/x').write_text('x'); shutil.rmtree('brief')",
        "shutil.rmtree('z'); os.makedirs('z/b')",
        "file = open('idle/8', 'r+b'); page = mmap.mmap(file.fileno(), 0); file.close(); page[0] = 1",
        "page[0] = 2",
        "page[0] = 3; page.close()",
    ):
        scene.do(change)
        assert scene.last_pass() < 12, change


def test_a_mapping_without_a_descriptor_is_found(scene):
    """Python's mmap duplicates the descriptor, so close all descriptors."""
    scene.do("file = open('idle/1', 'r+b'); page = mmap.mmap(file.fileno(), 0); os.closerange(3, 100)")
    scene.last_pass()
    scene.do("page[0] = 1")
    assert scene.last_pass() < 12


def test_all_paths_are_visited_after_the_event_queue_has_overflowed(scene):
    queued = int(Path("/proc/sys/fs/fanotify/max_queued_events").read_text())
    with scene.mirror._differ.tracker._watch._lock:
        scene.do(f"[(os.link('idle/1', f'{{n}}'), os.unlink(f'{{n}}')) for n in range({queued})]")
        scene.do("Path('idle/2').write_text('its event is lost')")
    assert scene.last_pass() > 20
    assert scene.last_pass() < 12


def test_all_paths_are_visited_while_something_is_mounted_in_the_volume(scene):
    scene.do("os.mkdir('inner')")
    subprocess.run(["mount", "-t", "tmpfs", "none", scene.volume / "inner"], check=True)
    try:
        scene.last_pass()
        scene.do("Path('inner/file').write_text('on another file system')")
        assert scene.last_pass() > 20
    finally:
        subprocess.run(["umount", scene.volume / "inner"], check=True)


def test_random_changes_between_and_during_passes_are_found(scene, monkeypatch):
    rng, apply = Random(0), scene.mirror._applier.apply

    def change():
        scene.do(f"disturb(Path(), random.Random({rng.random()}))")

    def apply_during_changes(one):
        if rng.random() < 0.3:
            change()
        apply(one)

    for _ in range(int(os.environ.get("SEEDS", "40"))):
        for _ in range(8):
            change()
        with monkeypatch.context() as patch:
            patch.setattr(scene.mirror._applier, "apply", apply_during_changes)
            for _ in range(rng.randrange(3)):
                scene.mirror.run(settle=False)
                scene.mirror.finish()
        scene.last_pass()


def test_open_files_are_not_trusted_when_a_process_cannot_be_read(tmp_path):
    with subprocess.Popen(["true"]) as ended:
        os.waitid(os.P_PID, ended.pid, os.WEXITED | os.WNOWAIT)
        (tmp_path / "cgroup.procs").write_text(str(ended.pid))
        assert open_files.writable_inodes([str(tmp_path)], 1000) is None
