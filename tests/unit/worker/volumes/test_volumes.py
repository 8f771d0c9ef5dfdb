"""Creating, listing, mounting, removing and pruning named volumes."""

import asyncio
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, cast

import pytest

from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from flota.v1.dispatcher_pb2 import GetVolumeUsersResponse
from flota.v1.local_pb2 import (
    CreateVolumeRequest,
    ListVolumesRequest,
    PruneVolumesRequest,
    RemoveVolumeRequest,
)
from flota.v1.objects_pb2 import NodeDescription, Task
from flota.v1.types_pb2 import Driver, Mount, Volume
from flota.worker.agent.description import Description
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes
from flota.worker.volumes import driver_mounts
from flota.worker.volumes.calls import VolumeCalls, without_credentials
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.users import ServiceUsers, service_users

NO_CONTEXT = cast(Any, None)


@pytest.fixture
def calls(tmp_path: Path, synced: list[str]) -> VolumeCalls:
    made = VolumeCalls()
    made.volumes = Volumes(tmp_path / "volumes")
    return made


async def create(calls: VolumeCalls, name: str, labels: Mapping[str, str] = {}, **options: str) -> Volume:
    request = CreateVolumeRequest(name=name, driver=Driver(options=options), labels=labels)
    return (await calls.CreateVolume(request, NO_CONTEXT)).volume


async def listed(calls: VolumeCalls, **options: bool) -> dict[str, Volume]:
    answer = await calls.ListVolumes(ListVolumesRequest(**options), NO_CONTEXT)
    return {one.name: one for one in answer.volumes}


def put(directory: Path) -> None:
    (directory / "file").write_bytes(b"x" * 500)


async def use(calls: VolumeCalls, user: str, name: str, tmp_path: Path) -> Path:
    return await calls.volumes.use(user, Mount(type=Mount.TYPE_VOLUME, source=name), tmp_path / "nothing")


async def test_create_is_idempotent_and_refuses_other_options(calls: VolumeCalls) -> None:
    made = await create(calls, "data", {"a": "b"}, type="tmpfs", device="tmpfs", o="size=1m")
    assert (made.name, made.driver, dict(made.options)["type"], dict(made.labels)) == (
        "data",
        "local",
        "tmpfs",
        {"a": "b"},
    )
    assert made.HasField("created_at")
    assert await create(calls, "data", type="tmpfs", device="tmpfs", o="size=1m") == made
    with pytest.raises(InvalidArgument, match="volume data exists on this node with other driver options"):
        await create(calls, "data")
    await create(calls, "share", type="cifs", device="//127.0.0.1/a", o="password=hunter2")
    with pytest.raises(InvalidArgument, match=r"other driver options: .*'password=\(hidden\)'"):
        await create(calls, "share")
    await calls.RemoveVolume(RemoveVolumeRequest(name="share"), None)
    assert len((await create(calls, "")).name) == 64


@pytest.mark.parametrize(
    ("name", "driver", "why"),
    [
        ("x", Driver(), "invalid volume name 'x': letters, digits"),
        ("../up", Driver(), "invalid volume name"),
        ("data", Driver(name="nfs"), "invalid driver 'nfs' of volume data: this node has only local"),
        ("data", Driver(options={"size": "1"}), "unknown driver option 'size' of volume data: one of type, device, o"),
        ("data", Driver(options={"type": "nfs"}), "without a device"),
    ],
)
async def test_invalid_names_drivers_and_options_are_refused(
    calls: VolumeCalls, name: str, driver: Driver, why: str
) -> None:
    with pytest.raises(InvalidArgument, match=why):
        await calls.CreateVolume(CreateVolumeRequest(name=name, driver=driver), NO_CONTEXT)
    assert await listed(calls) == {}


async def test_a_listing_has_each_volumes_tasks_and_size(calls: VolumeCalls, tmp_path: Path) -> None:
    data = await use(calls, "task1", "data", tmp_path)
    (data / "file").write_bytes(b"x" * 1000)
    await create(calls, "other", type="none", device="/srv", o="bind")
    found = await listed(calls, sizes=True)
    assert (list(found["data"].task_ids), found["data"].size_bytes, found["data"].mountpoint) == (
        ["task1"],
        1000,
        str(data),
    )
    # A volume with driver options is not stored on this disk, so it has no size.
    assert (found["other"].size_bytes, list(found["other"].task_ids)) == (-1, [])


async def test_a_size_leaves_out_holes_only_on_request(calls: VolumeCalls, tmp_path: Path) -> None:
    data = await use(calls, "task1", "data", tmp_path)
    (data / "file").write_bytes(b"x" * 1000)
    with (data / "disk").open("wb") as sparse:
        sparse.truncate(1 << 30)
    assert (await listed(calls, sizes=True))["data"].size_bytes == 1000 + (1 << 30)
    assert (await listed(calls, sizes=True, without_holes=True))["data"].size_bytes == 1000


@pytest.mark.needs("root")
async def test_a_volume_in_use_cannot_be_removed(calls: VolumeCalls, tmp_path: Path) -> None:
    await use(calls, "task1", "data", tmp_path)
    with pytest.raises(FailedPrecondition, match="volume data is used by task1"):
        await calls.RemoveVolume(RemoveVolumeRequest(name="data", force=True), NO_CONTEXT)
    await calls.volumes.release("task1")
    await calls.RemoveVolume(RemoveVolumeRequest(name="data"), NO_CONTEXT)
    with pytest.raises(NotFound, match="no such volume: data"):
        await calls.RemoveVolume(RemoveVolumeRequest(name="data"), NO_CONTEXT)
    await calls.RemoveVolume(RemoveVolumeRequest(name="data", force=True), NO_CONTEXT)


async def test_prune_removes_only_unused_volumes_that_match(calls: VolumeCalls, tmp_path: Path) -> None:
    await use(calls, "task1", "used", tmp_path)
    for name, labels in (("old", {"scratch": "1"}), ("keep", {"keep": ""})):
        volume = await create(calls, name, labels)
        put(Path(volume.mountpoint))
    nameless = await create(calls, "")
    answer = await calls.PruneVolumes(PruneVolumesRequest(), NO_CONTEXT)
    assert list(answer.names) == [nameless.name]
    answer = await calls.PruneVolumes(PruneVolumesRequest(labels={"scratch": ""}), NO_CONTEXT)
    assert not answer.names
    answer = await calls.PruneVolumes(PruneVolumesRequest(labels={"scratch": ""}, all=True), NO_CONTEXT)
    assert (list(answer.names), answer.reclaimed_bytes) == (["old"], 500)
    answer = await calls.PruneVolumes(PruneVolumesRequest(all=True), NO_CONTEXT)
    assert list(answer.names) == ["keep"]
    assert set(await listed(calls)) == {"used"}


async def test_the_node_description_follows_created_and_removed_volumes(calls: VolumeCalls) -> None:
    told = Description(lambda: NodeDescription(volumes=[Volume(name=one.name) for one in calls.volumes.all()]))
    calls.volumes.changed = told.refresh_soon
    for count in (1, 2):
        before = told.current
        await create(calls, f"data{count}")
        await told.changed(before)
        assert len(told.current.volumes) == count
    before = told.current
    await calls.RemoveVolume(RemoveVolumeRequest(name="data1"), NO_CONTEXT)
    await told.changed(before)
    assert [one.name for one in told.current.volumes] == ["data2"]


@pytest.fixture
def mounted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[str]]:
    """Install a fake mount(8) and resolver. Return a function that returns the fstab fields and the mount point."""

    def resolve(host, *_):
        if host not in ("localhost", "127.0.0.1"):
            raise OSError("unknown name")
        return [(0, 0, 0, "", ("127.0.0.1", 0))]

    monkeypatch.setattr("socket.getaddrinfo", resolve)
    told = tmp_path / "told"
    program = tmp_path / "bin/mount"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nread -r line < "$2"\nprintf "%s\\n" $line "$3" > {told}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent))
    return lambda: told.read_text().splitlines() if told.exists() else []


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (
            {"type": "nfs", "device": ":/export", "o": "addr=127.0.0.1,rw,nfsvers=4"},
            ["nfs", "addr=127.0.0.1,rw,nfsvers=4"],
        ),
        (
            {"type": "nfs4", "device": ":/export", "o": "ro,addr=localhost,soft"},
            ["nfs4", "ro,addr=127.0.0.1,soft"],
        ),
        ({"type": "tmpfs", "device": "tmpfs", "o": "addr=kept"}, ["tmpfs", "addr=kept"]),
        ({"type": "none", "device": "/srv", "o": "bind"}, ["none", "bind"]),
        ({"type": "bind", "device": "/srv", "o": "ro"}, ["none", "bind,ro"]),
    ],
    ids=lambda value: value["type"] if isinstance(value, dict) else "",
)
async def test_driver_options_are_passed_to_mount_on_first_use(
    calls: VolumeCalls, tmp_path: Path, mounted: Callable[[], list[str]], options: dict[str, str], expected: list[str]
) -> None:
    await create(calls, "data", **options)
    assert mounted() == [], "only when a task uses it"
    place = await use(calls, "task1", "data", tmp_path)
    device = options["device"]
    assert mounted() == [device, str(place), *expected, "0", "0", str(place)]


async def test_an_unresolvable_server_is_named_in_the_error(
    calls: VolumeCalls, tmp_path: Path, mounted: Callable[[], list[str]]
) -> None:
    await create(calls, "data", type="nfs", device=":/export", o="addr=nobody.invalid")
    with pytest.raises(ContainerError, match=r"the server 'nobody\.invalid' of volume data is not found"):
        await use(calls, "task1", "data", tmp_path)
    assert mounted() == []


def test_only_root_can_access_volumes_and_their_records(tmp_path: Path) -> None:
    """This includes volumes that an earlier release created."""
    old = tmp_path / "volumes" / "nas"
    (old / "_data").mkdir(parents=True)
    (old / "volume.json").write_text('{"name": "nas", "created": "x", "options": {"o": "password=hunter2"}}')
    for path, mode in ((tmp_path / "volumes", 0o711), (old / "volume.json", 0o644)):
        path.chmod(mode)
    volumes = Volumes(tmp_path / "volumes")
    volumes.restrict_access()
    before = os.umask(0)
    try:
        asyncio.run(volumes.create("data", Driver(), {}))
    finally:
        os.umask(before)
    modes = [path.stat().st_mode & 0o7777 for path in (tmp_path / "volumes", *tmp_path.glob("volumes/*/volume.json"))]
    assert modes == [0o700, 0o600, 0o600]


@pytest.mark.needs("root")
async def test_a_new_volume_is_filled_with_the_images_files_and_attributes(calls: VolumeCalls, tmp_path: Path) -> None:
    image = tmp_path / "image"
    (image / "deep/er").mkdir(parents=True)
    (image / "deep").chmod(0o2750)
    (image / "deep/file").write_text("text")
    (image / "deep/er/same").hardlink_to(image / "deep/file")
    (image / "link").symlink_to("/etc/passwd")
    os.mkfifo(image / "pipe", 0o640)
    with (image / "sparse").open("wb") as file:
        file.truncate(1 << 30)
        file.seek(1 << 29)
        file.write(b"in the middle")
    os.setxattr(image / "deep/file", "user.a", b"b")
    os.chown(image / "deep/file", 5, 6)
    os.utime(image / "deep", ns=(7, 7))
    os.utime(image, ns=(8, 8))
    mount = Mount(type=Mount.TYPE_VOLUME, source="data")
    data = await calls.volumes.use("one", mount, image)
    for name in ("", "deep", "deep/file", "deep/er", "link", "pipe", "sparse"):
        was, made = (image / name).lstat(), (data / name).lstat()
        assert (was.st_mode, was.st_uid, was.st_gid, was.st_mtime_ns) == (
            made.st_mode,
            made.st_uid,
            made.st_gid,
            made.st_mtime_ns,
        )
    assert (data / "deep/file").samefile(data / "deep/er/same")
    assert os.getxattr(data / "deep/file", "user.a") == b"b"
    assert (data / "sparse").stat().st_blocks < 100
    with (data / "sparse").open("rb") as file:
        file.seek(1 << 29)
        assert file.read(13) == b"in the middle"


@pytest.mark.needs("root")
def test_filling_does_not_write_through_another_containers_symlinks(tmp_path: Path) -> None:
    image, data, outside = (tmp_path / name for name in ("image", "data", "outside"))
    for directory in (image / "conf", data, outside):
        directory.mkdir(parents=True)
    (image / "conf/passwd").write_text("the image's")
    (image / "file").write_text("the image's")
    (outside / "passwd").write_text("the node's")
    image.rename(data / ".flota-fill-1")
    image.mkdir()
    # Another container that mounts the volume creates these symlinks during the fill.
    (data / "conf").symlink_to(outside)
    (data / "file").symlink_to(outside / "passwd")
    program = [sys.executable, "-P", "-m", "flota.worker.volumes.copy_up", str(image), "1", str(data)]
    done = subprocess.run(program, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert (outside / "passwd").read_text() == "the node's"


@pytest.mark.needs("root", "CAP_SYS_ADMIN")
async def test_mount_options_are_applied_and_credentials_are_split_off(calls: VolumeCalls, tmp_path: Path) -> None:
    await create(calls, "memory", type="tmpfs", device="tmpfs", o="size=1m,mode=0710")
    data = await use(calls, "one", "memory", tmp_path)
    try:
        assert data.stat().st_mode & 0o7777 == 0o710
        assert os.statvfs(data).f_blocks * os.statvfs(data).f_frsize == 1 << 20
    finally:
        await calls.volumes.release("one")
    options, credentials = driver_mounts.split_credentials("ro,username=u,password=hunter2,vers=3.0,domain=d")
    assert options == "ro,vers=3.0"
    assert credentials == "username=u\npassword=hunter2\ndomain=d\n"
    assert driver_mounts.table("//nas/a b", Path("/x y"), "bind", "ro") == "//nas/a\\040b /x\\040y none bind,ro 0 0\n"


@pytest.mark.parametrize(
    ("options", "rest"),
    [
        ("password=a,,b,,,ro", "ro"),
        ("ro,pass=,,a,password2=b,,c", "ro"),
        ("password=,ro", "ro"),
        (",user=u,,ro,", ",,ro,"),
    ],
)
def test_no_part_of_a_password_with_two_commas_is_reported(options: str, rest: str) -> None:
    assert driver_mounts.without_credentials(options) == rest


def test_an_empty_option_after_a_password_does_not_change_the_login() -> None:
    """An unset variable in a Compose file leaves one."""
    assert driver_mounts.split_credentials("password=p,,vers=3.0") == (",vers=3.0", "password=p\n")


def test_a_shares_credentials_are_removed_from_the_node_description() -> None:
    """A node's description is stored in the cluster state."""
    volume = Volume(name="nas", options={"type": "cifs", "device": "//nas/x", "o": "vers=3.0,username=u,password=p"})
    assert dict(without_credentials(volume).options) == {"type": "cifs", "device": "//nas/x", "o": "vers=3.0"}
    assert without_credentials(Volume(name="plain")) == Volume(name="plain")


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("token", "left", "expected"),
    [("", "half", {"half"}), ("1", ".flota-fill-1.partial", set()), ("1", ".flota-fill-1", {"moved"})],
    ids=["earlier release", "while copying", "while moving"],
)
async def test_recovering_from_an_interrupted_fill_keeps_the_users_files(
    calls: VolumeCalls, tmp_path: Path, token, left, expected
):
    image = tmp_path / "image"
    image.mkdir()
    data = Path((await create(calls, "data")).mountpoint)
    (data.parent / "filling").write_text(token)
    (data / left).mkdir()
    for file in (data / left / "moved", data / left / "orders", image / "orders"):
        file.write_text("the image's")
    (data / "orders").write_text("ten years")
    await calls.volumes.use("one", Mount(type=Mount.TYPE_VOLUME, source="data"), image)
    assert set(os.listdir(data)) == {"orders"} | expected
    assert (data / "orders").read_text() == "ten years"


def share(device: Path, options: str = "bind") -> Mount:
    driver = Driver(options={"type": "none", "o": options, "device": str(device)})
    return Mount(type=Mount.TYPE_VOLUME, source="share", volume_driver=driver)


@pytest.mark.needs("root", "CAP_SYS_ADMIN")
async def test_new_options_are_adopted_only_if_they_mount_and_removal_keeps_the_shares_files(tmp_path: Path) -> None:
    old, new, real, nothing = (tmp_path / name for name in ("old", "new", "real", "nothing"))
    for directory in (old, new, real):
        directory.mkdir()
    put(new)
    # The kernel lists mounts under the real path.
    (tmp_path / "state").symlink_to(real)
    volumes = Volumes(tmp_path / "state/volumes")
    data = await volumes.use("one", share(old), nothing)
    try:
        with pytest.raises(ContainerError, match="could not be mounted"):
            await volumes.use("two", share(nothing), nothing, new_options=True)
        assert data.samefile(old)
        assert volumes.all()[0].options["device"] == str(old)
        await volumes.use("two", share(new), nothing, new_options=True)
        assert data.samefile(new)
        assert volumes.all()[0].options["device"] == str(new)
        # Simulate a crashed worker that left the share mounted.
        for user in (data.parent / "users").iterdir():
            user.unlink()
        await volumes.remove("share")
        assert (new / "file").exists()
    finally:
        await volumes.release("one")
        await volumes.release("two")


async def test_a_volume_that_a_service_refers_to_counts_as_in_use(calls: VolumeCalls) -> None:
    task = Task(service_id="1")
    task.service_annotations.name = "wiki"
    task.spec.container.mounts.add(type=Mount.TYPE_VOLUME, source="pages")
    answers = True

    async def ask(names):
        if not answers:
            raise Unavailable("no manager can be reached")
        return GetVolumeUsersResponse(users={"pages": {"services": ["wiki"]}})

    calls.volumes.service_users = lambda names: service_users(names, ask, lambda: [task])
    for name in ("pages", "spare"):
        await create(calls, name)
    assert list((await calls.PruneVolumes(PruneVolumesRequest(all=True), NO_CONTEXT)).names) == ["spare"]
    for answers in (True, False):  # noqa: B007 - `ask` reads it
        assert list((await listed(calls))["pages"].services) == ["wiki"]
        with pytest.raises(FailedPrecondition, match="volume pages is used by service wiki"):
            await calls.RemoveVolume(RemoveVolumeRequest(name="pages", force=True), NO_CONTEXT)
    await create(calls, "spare")
    with pytest.raises(Unavailable, match="nothing was pruned"):
        await calls.PruneVolumes(PruneVolumesRequest(all=True), NO_CONTEXT)
    await calls.RemoveVolume(RemoveVolumeRequest(name="spare"), NO_CONTEXT)


async def test_a_replaced_volume_is_removed_by_name_but_not_by_a_prune(calls: VolumeCalls) -> None:
    async def ask(names):
        return GetVolumeUsersResponse(users={"pages": {"services": ["wiki"], "is_replaced": True}})

    calls.volumes.service_users = lambda names: service_users(names, ask, list)
    await create(calls, "pages")
    assert not (await calls.PruneVolumes(PruneVolumesRequest(all=True), NO_CONTEXT)).names
    await calls.RemoveVolume(RemoveVolumeRequest(name="pages"), NO_CONTEXT)
    assert await listed(calls) == {}


@pytest.mark.needs("root", "CAP_SYS_ADMIN")
async def test_a_hanging_share_accepts_new_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new, nothing = (tmp_path / name for name in ("old", "new", "nothing"))
    old.mkdir()
    new.mkdir()
    hangs, answers = threading.Event(), threading.Event()

    def statvfs(path: Path) -> None:
        if path.samefile(old):
            hangs.set()
            answers.wait()

    monkeypatch.setattr(os, "statvfs", statvfs)
    volumes = Volumes(tmp_path / "volumes")
    stuck = asyncio.create_task(volumes.use("one", share(old), nothing))
    try:
        await asyncio.to_thread(hangs.wait, 20)
        async with asyncio.timeout(20):
            assert (await volumes.use("two", share(new), nothing, new_options=True)).samefile(new)
    finally:
        answers.set()
        await stuck
        await volumes.release("one")
        await volumes.release("two")


async def test_a_volume_directory_that_appears_or_disappears_is_detected(calls: VolumeCalls, tmp_path: Path) -> None:
    volumes, away = calls.volumes, tmp_path / "away"
    await create(calls, "data")
    assert [volumes.directory_changed(), volumes.directory_changed()] == [True, False]
    volumes.directory.rename(away)
    assert [volumes.directory_changed(), volumes.directory_changed()] == [True, False]
    away.rename(volumes.directory)
    assert volumes.directory_changed()


async def test_pruning_with_a_list_of_names_removes_no_other_volume(calls: VolumeCalls) -> None:
    for name in ("listed", "other"):
        await create(calls, name)
    await calls.PruneVolumes(PruneVolumesRequest(all=True, only={"names": ["listed"]}), NO_CONTEXT)
    assert set(await listed(calls)) == {"other"}


async def test_each_creation_and_removal_is_one_event(calls: VolumeCalls) -> None:
    events = []
    calls.record_event = lambda kind, action, name, **attributes: events.append(
        f"{action} {name}{attributes.get('reclaimed', '')}"
    )
    for name in ("data", "data", "logs"):
        await create(calls, name, type="tmpfs", device="tmpfs")
    [found] = (await calls.ListVolumes(ListVolumesRequest(names=["logs"]), NO_CONTEXT)).volumes
    await calls.RemoveVolume(RemoveVolumeRequest(name=found.name), NO_CONTEXT)
    await calls.PruneVolumes(PruneVolumesRequest(all=True), NO_CONTEXT)
    assert events == ["create data", "create logs", "destroy logs", "destroy data", "prune 0"]


async def test_a_share_is_mounted_for_its_first_user_and_unmounted_after_its_last(calls, tmp_path, monkeypatch):
    async def mount(name, options, data):
        mounted.append(data)

    mounted = []
    monkeypatch.setattr(driver_mounts, "mount", mount)
    monkeypatch.setattr("flota.worker.runtime.filesystem.mounts.is_mounted", mounted.__contains__)
    monkeypatch.setattr("flota.worker.runtime.filesystem.mounts.unmount", mounted.remove)
    monkeypatch.setattr(
        "flota.worker.runtime.filesystem.mounts.bind", lambda *paths: pytest.fail("the options are unchanged")
    )
    for user in ("first", "second"):
        for wanted in (share(tmp_path), Mount(source="share"), Mount(source="plain")):
            await calls.volumes.use(user, wanted, tmp_path / "nothing", new_options=True)
    for user, remaining in (("first", 1), ("second", 0)):
        await calls.volumes.release(user)
        assert len(mounted) == remaining


@pytest.mark.parametrize(
    ("kind", "has_helper", "is_split"), [("cifs", True, True), ("cifs", False, False), ("ceph", True, False)]
)
async def test_only_the_helper_for_windows_shares_gets_a_credentials_file(
    tmp_path, monkeypatch, kind, has_helper, is_split
):
    async def run(command, limit, pass_fds):
        files.extend(os.pread(descriptor, 999, 0).decode() for descriptor in pass_fds)
        return processes.Completed(32, "mount: unknown filesystem type")

    files = []
    monkeypatch.setattr(processes, "run", run)
    monkeypatch.setattr("shutil.which", lambda name, path: has_helper)
    with pytest.raises(ContainerError, match=f"knows no file system '{kind}'"):
        await driver_mounts.mount("data", {"type": kind, "device": "//nas/a", "o": "user,pass=x"}, tmp_path)
    assert files[:-1] == ["password=x\n"] * is_split
    assert (" user,credentials=" if is_split else " user,pass=x ") in files[-1]


async def test_a_record_without_the_fields_of_copies_opens(calls):
    await create(calls, "data")
    volume, path = calls.volumes.get("data"), calls.volumes.directory / "data/volume.json"
    record = json.loads(path.read_text())
    path.write_text(json.dumps({key: record[key] for key in ("name", "created", "labels", "options")}))
    assert calls.volumes.get("data") == volume


async def test_a_directory_without_a_record_is_no_volume(calls):
    (calls.volumes.directory / "lost+found").mkdir(parents=True)
    assert await listed(calls) == {}


async def test_without_the_managers_only_the_volumes_of_services_tasks_count():
    async def ask(names):
        raise TimeoutError

    tasks = Task(service_id="1", service_annotations={"name": "wiki"}), Task()
    for task in tasks:
        task.spec.container.mounts.add(type=Mount.TYPE_VOLUME, source="pages")
        task.spec.container.mounts.add(type=Mount.TYPE_IMAGE, source="tools")
    assert await service_users(["pages", "tools"], ask, lambda: tasks) == ServiceUsers(
        {"pages": ["wiki"]}, "no manager answers"
    )


async def test_anonymous_volumes_are_pruned_without_the_managers_unless_they_get_a_user(calls):
    async def use_meanwhile(names):
        await calls.volumes.hold_existing("container", used)
        return ServiceUsers(doubt="no manager answers")

    used, unused = [(await create(calls, "")).name for _ in range(2)]
    calls.volumes.service_users = use_meanwhile
    assert await calls.volumes.prune(lambda volume: True) == ([unused], {})


async def test_a_user_is_released_even_if_the_disk_is_read_only(calls, tmp_path, monkeypatch):
    def fail(path, missing_ok):
        raise OSError("read-only")

    await use(calls, "task", "data", tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "unlink", fail)
        with pytest.raises(OSError, match="read-only"):
            await calls.volumes.release("task")
    assert not calls.volumes.users("data")
    await use(calls, "task", "data", tmp_path)
    assert calls.volumes.users("data") == {"task"}


async def test_a_containers_directory_becomes_an_anonymous_volume(calls, tmp_path):
    (directory := tmp_path / "files").mkdir()
    put(directory)
    assert os.listdir(calls.volumes.mountpoint((await calls.volumes.adopt(directory)).name)) == ["file"]


async def test_a_listing_by_name_has_only_those_volumes_and_takes_no_path(calls: VolumeCalls) -> None:
    for name in ("data", "other"):
        await create(calls, name)
    request = ListVolumesRequest(names=["data", "missing", "../volumes/other"])
    assert [one.name for one in (await calls.ListVolumes(request, NO_CONTEXT)).volumes] == ["data"]
    assert list(await listed(calls)) == ["data", "other"]


async def test_only_a_new_volume_has_an_event_of_its_creation(calls: VolumeCalls, monkeypatch) -> None:
    created = []
    monkeypatch.setattr(calls, "record_event", lambda kind, action, name, **_: created.append(name))
    names = [(await create(calls, name)).name for name in ("data", "data", "other", "")]
    assert created == ["data", "other", names[-1]]
