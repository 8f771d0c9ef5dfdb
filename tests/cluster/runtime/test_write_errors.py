"""Failed writes on a real ext4, whose device is a sparse file in a small tmpfs, like a thin pool."""

import errno
import fcntl
import os
import struct
import subprocess
from contextlib import closing

import pytest

from flota.base.files import file_systems
from flota.v1.types_pb2 import Mount
from flota.worker.volumes.store import Volume, Volumes
from flota.worker.volumes.transfer import system, tree

pytestmark = pytest.mark.needs("mkfs.ext4")

EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, struct.pack("I", 2)


def shell(script, folder):
    subprocess.run(["sh", "-ec", script], cwd=folder, check=True)


@pytest.fixture
async def volumes(tmp_path):
    """Volumes on a disk of their own. A task uses the volume `data`."""
    script = """
        mkdir pool volumes; mount -t tmpfs -o size=16M pool pool; truncate -s 64M pool/disk
        mkfs.ext4 -q -O ^has_journal -E lazy_itable_init=0 pool/disk; mount -o loop pool/disk volumes
    """
    volumes = Volumes(tmp_path / "volumes")
    try:
        shell(script, tmp_path)
        volumes.write_errors.load(tmp_path / "write-errors.json", "boot")
        volumes.adopt_users(set())
        await volumes.hold("task", Mount(type=Mount.TYPE_VOLUME, source="data"))
        shell("echo row >volumes/data/_data/rows; sync -f volumes", tmp_path)
        volumes.write_errors.check()
        yield volumes
    finally:
        volumes.write_errors.close()
        shell("umount --quiet --lazy volumes pool || true", tmp_path)


def lose_a_write(volumes):
    """Fail a write, and take its error as another program would."""
    script = """
        cat /dev/zero >pool/others 2>/dev/null || true
        head -c 4M /dev/urandom | dd of=volumes/data/_data/rows conv=notrunc,fsync 2>/dev/null || true
        rm pool/others; sync -f volumes 2>/dev/null || true
    """
    shell(script, volumes.directory.parent)
    with tree.opened(volumes.directory) as descriptor:
        system.sync_file_system(descriptor)


def is_marked(volumes, name="data"):
    volumes.write_errors.check()
    return volumes.write_errors.failure_of(volumes.get(name)) is not None


def is_device_in_use(device):
    return file_systems.ext4_warnings(device) is not None


def is_held(volumes):
    """Unmount the disk after a check, and return whether its device is still in use."""
    device = os.stat(volumes.directory).st_dev
    volumes.write_errors.check()
    shell("umount volumes", volumes.directory.parent)
    return is_device_in_use(device)


async def test_a_failed_write_is_found_although_another_program_has_seen_its_error(volumes):
    lose_a_write(volumes)
    assert is_marked(volumes)
    assert not volumes.write_errors.failure_of(volumes.get("data")).is_ext4_warning


async def test_a_sync_finds_it_on_a_file_system_without_warnings(volumes, monkeypatch):
    monkeypatch.setattr(file_systems, "ext4_warnings", lambda device: None)
    lose_a_write(volumes)
    volumes.write_errors.sync()
    assert is_marked(volumes)


async def test_a_failure_that_a_transfer_has_reported_marks_no_later_volume(volumes, monkeypatch):
    monkeypatch.setattr(file_systems, "ext4_warnings", lambda device: None)
    lose_a_write(volumes)
    volumes.write_errors.note_failed_sync()
    assert is_marked(volumes)
    volumes.create_files(Volume("restored", "2026-01-01T00:00:00+00:00"))
    (volumes.mountpoint("restored") / "rows").touch()
    volumes.write_errors.sync()
    assert not is_marked(volumes, "restored")


async def test_a_write_that_fails_when_the_last_task_ends_is_found(volumes, monkeypatch):
    monkeypatch.setattr(file_systems, "ext4_warnings", lambda device: None)
    lose_a_write(volumes)
    await volumes.release("task")
    assert is_marked(volumes)


@pytest.mark.parametrize("is_used", [True, False])
async def test_a_warning_without_a_failed_write_marks_nothing(volumes, monkeypatch, is_used):
    if not is_used:
        await volumes.release("task")
        volumes.write_errors.check()
    monkeypatch.setattr(file_systems, "ext4_warnings", lambda device: 1)
    assert not is_marked(volumes)


async def test_the_disk_can_be_unmounted_and_is_free_once_no_task_uses_it(volumes):
    await volumes.release("task")
    assert not is_held(volumes)


async def test_a_stopped_container_keeps_its_volume_but_not_the_disk(volumes):
    volumes.note_stopped("task")
    assert volumes.users("data") == {"task"}
    assert not is_held(volumes)


@pytest.mark.parametrize(("running", "has_volume"), [("task", True), ("web", False)])
async def test_a_new_worker_holds_the_disk_only_for_a_running_container_with_a_volume(volumes, running, has_volume):
    volumes.write_errors.close()
    successor = Volumes(volumes.directory)
    with closing(successor.write_errors):
        successor.write_errors.load(volumes.directory.parent / "write-errors.json", "boot")
        successor.write_errors.check()
        successor.adopt_running({running})
        successor.adopt_users({"task", "web"})
        assert is_held(successor) == has_volume


async def test_a_disk_that_has_become_read_only_is_free_for_its_repair(volumes):
    shell("mount -o remount,ro volumes", volumes.directory.parent)
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        await volumes.release("task")
    assert not is_held(volumes)


async def test_a_disk_that_has_shut_down_is_released_and_has_no_failed_write(volumes):
    volume = volumes.get("data")
    with tree.opened(volumes.directory) as descriptor:
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        await volumes.release("task")
    assert not is_held(volumes)
    shell("mount -o loop pool/disk volumes", volumes.directory.parent)
    volumes.write_errors.check()
    assert volumes.write_errors.failure_of(volume) is None


async def test_a_write_that_fails_after_its_container_has_stopped_is_found(volumes):
    volumes.note_stopped("task")
    lose_a_write(volumes)
    assert is_marked(volumes)


async def test_a_write_that_has_failed_before_the_disk_shuts_down_is_found(volumes):
    lose_a_write(volumes)
    with tree.opened(volumes.directory) as descriptor:
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH)
    volumes.note_stopped("task")
    assert not is_held(volumes)
    shell("mount -o loop pool/disk volumes", volumes.directory.parent)
    assert is_marked(volumes)


async def test_the_descriptor_does_not_keep_the_mount_busy(volumes):
    device = os.stat(volumes.directory).st_dev
    shell("umount volumes", volumes.directory.parent)
    assert is_device_in_use(device)
    volumes.write_errors.check()
    assert not is_device_in_use(device)
