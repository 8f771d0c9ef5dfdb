"""The image's files in an implicit volume, and what counts as written beside them."""

import errno
import itertools
import os
import shutil
from contextlib import chdir, suppress
from unittest.mock import patch

import pytest

from flota.base.files.descriptors import Closing
from flota.specs.syntax.mounts import parse_mount
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath
from flota.worker.kept_files import list_files, new_mounts, refresh, writes
from flota.worker.kept_files.list_files import has_listing, read_listing
from flota.worker.kept_files.listing import NEW, Kind, Version
from flota.worker.kept_files.refresh import ASIDE, Mode, Order
from flota.worker.volumes.copy_up import LIST_FOLDER, has_data
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer.tree import list_of
from tests.unit.worker.kept_files.files import read, write

IS_FINAL = True
ONE = {"same": "1", "code/app": "1", "conf": "1", "both": "1", "old": "1", "edited": "1", "shape": "1"}
TWO = {"same": "1", "code/app": "2", "conf": "1", "both": "2", "new/file": "2", "shape/inner": "2"}
WRITES = {"conf": "mine", "both": "my own", "edited": "my edit", "code/upload": "photo"}
MERGED = TWO | {"conf": "mine", "edited": "my edit", "code/upload": "photo"}


@pytest.fixture(autouse=True)
def without_syncs(monkeypatch):
    monkeypatch.setattr(refresh, "sync_file_system", lambda descriptor: None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


@pytest.fixture(autouse=True, params=["final", "beside 0.12.0"])
def is_final(request, monkeypatch):
    monkeypatch.setitem(globals(), "IS_FINAL", request.param == "final")
    return IS_FINAL


def run(mode, content, data, version, created=0, given_up=()):
    with Closing(os.open(content, os.O_RDONLY)) as source, list_files.opened(data) as list_file, chdir(data):
        former = list_file.read().version
        # The older form has no digest of the secrets, so the leader gives it.
        restores = version.restores(former._replace(secrets=former.secrets or "same"))
        order = Order(mode, version, IS_FINAL, restores, created, given_up)
        refresh.refresh(order, source, list_file)


def update(
    data,
    files,
    settings="",
    mode=Mode.REPLACE,
    mount_points=(),
    created=0,
    kind=Kind.IMAGE_FILES,
    secrets="same",
    given_up=(),
):
    content = data.parent / f"image-{id(files)}"
    if not content.exists():
        write(content, files)
    run(mode, content, data, Version(kind, content.name, tuple(mount_points), settings, secrets), created, given_up)


def found_in(data, digests=None):
    return writes.find(data, read_listing(data), {} if digests is None else digests)


def used(top):
    update(data := write(top / "data", {}), ONE)
    assert not writes.has_writes(data)
    assert writes.has_writes(write(data, WRITES))
    return data


def test_a_new_image_replaces_its_files_and_keeps_the_rest(tmp_path):
    update(data := used(tmp_path), TWO)
    assert (read(data), read(data / ASIDE)) == (MERGED, {"both": "my own"})


def test_changed_settings_restore_the_files_of_the_image(tmp_path):
    update(data := used(tmp_path), ONE)
    assert read(data) == ONE | WRITES
    update(data, ONE, "other")
    assert read(data) == ONE | {"code/upload": "photo"}
    assert read(data / ASIDE) == {"conf": "mine", "both": "my own", "edited": "my edit"}


def test_a_new_image_is_no_write(tmp_path):
    update(data := write(tmp_path / "data", {}), ONE)
    update(data, TWO)
    assert (read(data), writes.has_writes(data)) == (TWO, False)


@pytest.mark.parametrize("next_image", [ONE, TWO])
def test_a_failure_at_any_step_loses_no_file_and_mixes_no_versions(tmp_path, next_image):
    for step in itertools.count():
        data, calls = used(tmp_path / str(step)), itertools.count()

        def failing(function, step=step, calls=calls):
            def call(*arguments, **keywords):
                if next(calls) == step:
                    raise OSError(errno.ENOSPC, "full")
                return function(*arguments, **keywords)

            return call

        write(data.parent / f"image-{id(TWO)}", TWO)
        names = ("rename", "unlink", "mkdir", "ftruncate")
        with suppress(OSError), patch.multiple(os, **{name: failing(getattr(os, name)) for name in names}):
            update(data, TWO)
        update(data, next_image)
        found = read(data)
        assert set(WRITES.values()) <= {*found.values(), *read(data / ASIDE).values()}
        assert {name: text for name, text in found.items() if name not in WRITES} == {
            name: text for name, text in next_image.items() if name not in WRITES
        }
        if next(calls) <= step:
            break
    assert step > 10


def test_mount_points_stay_and_links_are_not_followed(tmp_path):
    data = used(tmp_path)
    (data / "code").rename(data / "elsewhere")
    (data / "code").symlink_to("elsewhere")
    update(data, TWO, mount_points=["both", "new"])
    found = read(data)
    assert (found["both"], found["elsewhere/app"], found["code/app"], "new/file" in found) == (
        "my own",
        "1",
        "2",
        False,
    )


@pytest.mark.parametrize("noted_with", [(), ("conf", "code")])
def test_the_files_of_the_image_that_a_mount_hides_are_no_writes(tmp_path, noted_with):
    content = write(tmp_path / f"image-{id(ONE)}", ONE)
    update(data := shutil.copytree(content, tmp_path / "data"), ONE, mode=Mode.NOTE, mount_points=noted_with)
    for image in (ONE, TWO):
        update(data, image, "settings", mount_points=["conf", "code"])
        assert not writes.has_writes(data)
    update(data, TWO)
    assert (read(data), read(data / ASIDE), writes.has_writes(data)) == (TWO, {}, False)
    update(write(data, {"conf": "mine"}), TWO, mount_points=["conf"])
    assert writes.has_writes(data)


def test_a_copy_that_fills_the_disk_is_deleted(tmp_path):
    data = used(tmp_path)
    with patch.object(os, "ftruncate", side_effect=OSError(errno.ENOSPC, "full")), pytest.raises(OSError, match="full"):
        update(data, TWO)
    assert not (data / NEW).exists()
    assert read(data).items() >= WRITES.items()


def test_only_new_programs_arrive_beside_the_former_task(tmp_path):
    data = used(tmp_path)
    for name in ("new/file", "code/app"):
        (write(tmp_path / f"image-{id(TWO)}", TWO) / name).chmod(0o755)
    update(data, TWO, mode=Mode.ADD_PROGRAMS)
    assert read(data) == ONE | WRITES | {"new/file": "2"}
    update(data, ONE)
    assert read(data) == ONE | WRITES


def test_a_file_that_has_become_a_program_is_executable_before_the_container_is_created(tmp_path):
    data, second = used(tmp_path), dict(ONE)
    (write(tmp_path / f"image-{id(second)}", second) / "conf").chmod(0o755)
    update(data, second, mode=Mode.ADD_PROGRAMS)
    assert [os.access(data / name, os.X_OK) for name in ("conf", "same")] == [True, False]
    assert read(data) == ONE | WRITES


def test_the_file_beneath_a_mount_goes_with_it_unless_it_is_written(tmp_path):
    data = write(used(tmp_path), {"flag": "", "new/file": "", "lock": "", "later": ""})
    update(data, ONE, mount_points=["flag", "new/file", "code/upload", "later"])
    assert (data / "flag").exists()
    update(write(data, {"later": "mine"}), TWO)
    assert (read(data), read(data / ASIDE)) == (MERGED | {"lock": "", "later": "mine"}, {"both": "my own"})


def test_an_empty_file_that_is_older_than_the_container_outlasts_a_mount_on_it(tmp_path):
    data = write(used(tmp_path), {"own": "", "made": ""})
    os.utime(data / "own", (1, 1))
    update(data, ONE, mount_points=["own", "made"], created=(data / "made").stat().st_mtime_ns)
    update(data, ONE)
    assert [(data / name).exists() for name in ("own", "made")] == [True, False]


def test_a_directory_of_the_task_outlasts_a_mount_in_it(tmp_path):
    data = write(used(tmp_path), {"uploads/.htaccess": ""})
    update(data, TWO, mount_points=["uploads/.htaccess"])
    update(data, ONE)
    assert not os.listdir(data / "uploads")
    assert not (data / "new").exists()


@pytest.mark.needs("root")
@pytest.mark.parametrize(("kind", "owner"), [(Kind.SHIPPED_FOLDER, 7), (Kind.IMAGE_FILES, 0)])
def test_the_directories_that_the_runtime_makes_in_shipped_files_are_the_users(tmp_path, kind, owner):
    content = write(tmp_path / "shipped", {"work/main": "1"})
    for path in (content, content / "work"):
        os.chown(path, 7, 7)
    data, made = used(tmp_path), ("work", "above", "above/mounted")
    for name in (*made, "other"):
        (data / name).mkdir()
    run(Mode.REPLACE, content, data, Version(kind, "2", ("above/mounted",)))
    assert [(data / name).stat().st_uid for name in (*made, "other")] == [owner, owner, owner, 0]


@pytest.mark.parametrize("text", ["", "[]", '["", "", {"a": 1}, {}]', '["", "", [], {}]', '["", "", {}, 1]'])
def test_a_damaged_list_deletes_nothing(tmp_path, text, is_final):
    data = used(tmp_path)
    (list_of(data) if is_final else data / LIST_FOLDER / "list").write_text(text)
    update(data, TWO)
    assert set(WRITES.values()) <= {*read(data).values(), *read(data / ASIDE).values()}


def test_only_a_replaced_file_gets_the_present_time(tmp_path):
    for files in (ONE, TWO):
        for name in files:
            os.utime(write(tmp_path / f"image-{id(files)}", {name: files[name]}) / name, (1, 1))
    update(data := write(tmp_path / "data", {}), TWO)
    for name in ("same", "code/app"):
        os.utime(data / name, (2, 2))
    update(data, ONE)
    assert (data / "same").stat().st_mtime == 2 < (data / "code/app").stat().st_mtime


def test_only_a_list_makes_its_folder_count(tmp_path, is_final):
    ((data := tmp_path / "data") / LIST_FOLDER).mkdir(parents=True)
    assert (has_data(data), has_listing(data)) == (False, False)
    update(data, {})
    assert (has_data(data), has_listing(data)) == (not is_final, True)


def test_no_link_leads_to_the_list_of_another_volume(tmp_path):
    other, data = used(tmp_path / "other"), write(tmp_path / "data", ONE)
    (data / LIST_FOLDER).symlink_to(other / LIST_FOLDER)
    before = read_listing(other)
    assert not has_listing(data)
    update(data, {"own": "1"})
    assert (read(data), read_listing(other)) == (ONE | {"own": "1"}, before)


def test_a_new_version_brings_its_executable_bits_and_removes_its_folders(tmp_path, is_final):
    first, second = {"run": "1", "gone/deep/file": "1", "used/file": "1"}, {"run": "1"}
    update(data := write(tmp_path / "data", {}), first)
    (write(tmp_path / f"image-{id(second)}", second) / "run").chmod(0o755)
    update(write(data, {"used/upload": "photo"}), second)
    assert (sorted(os.listdir(data)), read(data)) == (
        [LIST_FOLDER] * (not is_final) + ["run", "used"],
        {"run": "1", "used/upload": "photo"},
    )
    assert os.access(data / "run", os.X_OK)


def modes(top, *names):
    return [(top / name).stat().st_mode & 0o7777 for name in names]


def test_a_new_mode_arrives_and_goes_back_and_leaves_the_rest_alone(tmp_path):
    data, second, names = used(tmp_path), dict(ONE), (".", "code", "conf", "same")
    before = modes(data, *names)
    for name in names:
        (write(tmp_path / f"image-{id(second)}", second) / name).chmod(0o710)
    (data / "old").chmod(0o400)
    update(data, second)
    assert modes(data, *names, "old") == [*[0o710] * 4, 0o400]
    assert (read(data), read(data / ASIDE)) == (ONE | WRITES, {})
    update(data, ONE)
    assert modes(data, *names) == before


@pytest.mark.needs("root")
def test_a_new_owner_arrives_but_not_at_the_tasks_own_files(tmp_path):
    data, second = used(tmp_path), ONE | {"uploads/.keep": ""}
    (data / "uploads").mkdir()
    for name in ("code", "code/app", "uploads"):
        os.chown(write(tmp_path / f"image-{id(second)}", second) / name, 7, 7)
    update(data, second)
    assert [(data / name).stat().st_uid for name in ("code", "code/app", "code/upload", "uploads")] == [7, 7, 0, 0]


def test_the_root_keeps_its_mode_when_the_image_has_no_files_there(tmp_path):
    data, empty = used(tmp_path), {}
    before = modes(data, ".")
    write(tmp_path / f"image-{id(empty)}", empty).chmod(0o700)
    update(data, empty)
    assert modes(data, ".") == before


def test_a_rollback_keeps_a_write_that_the_newer_image_has_too(tmp_path):
    data, second = used(tmp_path), ONE | {"code/upload": "photo", "conf": "mine", "added": "2"}
    for name in WRITES:
        os.utime(data / name, (1, 1))
    for settings in ("", "other"):
        update(data, second, settings)
    shutil.rmtree(data / ASIDE)
    update(data, ONE, "other")
    assert (read(data), read(data / ASIDE)) == (ONE | {"code/upload": "photo"}, {"conf": "mine"})


def test_files_that_have_filled_an_empty_volume_are_the_images(tmp_path):
    update(data := shutil.copytree(write(tmp_path / f"image-{id(ONE)}", ONE), tmp_path / "data"), ONE)
    update(data, TWO)
    assert (read(data), read(data / ASIDE)) == (TWO, {})


def test_only_a_write_to_a_file_of_the_image_is_an_edit(tmp_path):
    files = {"a/b/c": "1", "main": "1"}
    update(data := write(tmp_path / "data", {}), files)
    assert not found_in(write(data, {"upload": "photo", "a/b/upload": "photo"})).edited
    assert found_in(write(data, {"a/b/c": "mine"})).edited == ["a/b/c"]
    update(data, files, "other")
    assert not found_in(data).edited


def test_pythons_cache_of_shipped_code_is_no_write(tmp_path):
    update(data := write(tmp_path / "data", {}), ONE)
    assert not writes.has_writes(write(data, {"code/__pycache__/app.pyc": "1"}))


@pytest.mark.parametrize(("written", "aside"), [({}, {}), ({"db": "rows"}, {"db": "rows"})])
def test_a_single_shipped_file_is_replaced_in_its_inode(tmp_path, written, aside):
    def ship(version):
        content = write(tmp_path / version, {"db": version})
        run(Mode.REPLACE, content, data, Version(Kind.SHIPPED_FILE, version))

    data = write(tmp_path / "data", {})
    ship("1")
    with (write(data, written) / "db").open() as mounted:
        ship("2")
        assert (mounted.read(), read(data / ASIDE)) == ("2", aside)


@pytest.mark.parametrize("kind", [Kind.IMAGE_FILES, Kind.SHIPPED_FOLDER])
@pytest.mark.parametrize("secrets", ["same", "other"])
def test_only_secrets_restore_shipped_files_and_nothing_restores_a_binary_one(tmp_path, kind, secrets):
    files = {"conf": "@VALUE@", "seeded.db": "SQLite\0", "empty.db": "", "installer": "1"}
    edits = {"conf": "filled", "seeded.db": "rows", "empty.db": "SQLite\0rows"}
    update(data := write(tmp_path / "data", {}), files, "first", kind=kind, secrets="same")
    (write(data, edits) / "installer").unlink()
    update(data, files, "second", kind=kind, secrets=secrets)
    is_restored = kind is Kind.IMAGE_FILES or secrets == "other"
    assert read(data) == edits | ({"conf": "@VALUE@", "installer": "1"} if is_restored else {})


def test_a_new_time_mode_or_equal_content_is_no_write_and_other_content_of_that_size_is(tmp_path):
    update(data := write(tmp_path / "data", {}), ONE)
    os.utime(data / "conf", (1, 1))
    (data / "same").chmod(0o600)
    write(data, {"code/app": "1"})
    assert not found_in(data)
    os.utime(write(data, {"conf": "2"}) / "conf", (1, 1))
    assert found_in(data).edited == ["conf"]


def test_a_touched_file_is_read_once(tmp_path, monkeypatch):
    update(data := write(tmp_path / "data", {}), ONE)
    os.utime(data / "conf", (1, 1))
    digests = {}
    with patch.object(writes, "digest_in_use", wraps=writes.digest_in_use) as reading:
        for is_settled, reads in ((False, 1), (False, 2), (True, 3), (True, 3)):
            monkeypatch.setattr(writes, "_SETTLED_NS", -(10**9) if is_settled else 10**12)
            assert (bool(found_in(data, digests)), reading.call_count) == (False, reads)


@pytest.mark.parametrize(
    ("written", "folders", "has_others"),
    [
        ({"var/cache/prod/page": "1", "uploads/2027/photo": "1"}, ["uploads", "var"], False),
        ({"storage/views/page": "1"}, ["storage/views"], False),
        ({"code/cache/page": "1", "empty/lock": ""}, ["code/cache"], False),
        ({"bound/file": "1"}, [], True),
        ({"storage/key": "1"}, [], True),
        ({"code/votes.log": "1", "cache/page": "1"}, ["cache"], True),
        ({"mounted/file": "1", "var/mounted/file": "1"}, [], False),
        ({f"{number:02}/file": "1" for number in range(21)}, [f"{number:02}" for number in range(20)], True),
    ],
)
def test_only_folders_that_a_mount_can_replace_are_named(tmp_path, written, folders, has_others):
    files = {"code/app": "1", "storage/views/.gitignore": "*", "storage/logs/.gitignore": "*"}
    update(
        data := write(tmp_path / "data", {}),
        files,
        mount_points=["mounted", "var/mounted", "bound"],
        given_up=["mounted", "var/mounted"],
    )
    (data / "link").symlink_to(write(tmp_path / "outside", {"file": "1"}))
    found = found_in(write(data, written))
    assert (found.folders, found.has_others, writes.has_writes(data)) == (folders, has_others, bool(found))


def test_a_converted_list_leaves_no_entry_and_goes_on_working(tmp_path):
    data = used(tmp_path)
    before = read_listing(data)
    for _ in range(2):
        list_files.convert(data)
    assert (read_listing(data), [name for name in os.listdir(data) if name.startswith(".")]) == (before, [])
    update(data, TWO)
    assert (read(data), (data / LIST_FOLDER).exists()) == (MERGED, False)


def test_a_list_that_cannot_be_converted_stays(tmp_path):
    data = used(tmp_path)
    before = read_listing(data)
    with patch.object(os, "rename", side_effect=OSError(errno.ENOSPC, "full")):
        list_files.convert(data)
    assert read_listing(data) == before


def test_a_folder_goes_with_its_last_file_also_if_a_task_has_deleted_that(tmp_path):
    update(data := write(tmp_path / "data", {}), {"gone/file": "1", "used/file": "1", "main": "1"})
    for name in ("gone/file", "used/file"):
        (data / name).unlink()
    update(write(data, {"used/upload": "1"}), ONE)
    assert [(data / name).exists() for name in ("gone", "used")] == [False, True]


def test_a_deleted_folder_stays_deleted_and_a_new_empty_one_arrives(tmp_path):
    first, second = {"install/setup": "1", "main": "1"}, {"install/setup": "1", "main": "2"}
    update(data := write(tmp_path / "data", {}), first)
    shutil.rmtree(data / "install")
    (write(tmp_path / f"image-{id(second)}", second) / "empty").mkdir()
    update(data, second)
    assert sorted(set(os.listdir(data)) - {LIST_FOLDER}) == ["empty", "main"]


@pytest.mark.parametrize("imported", [{"upload": "photo"}, ONE | WRITES])
def test_an_import_keeps_its_files_and_gets_the_code_that_it_lacks(tmp_path, imported):
    list_files.convert(data := used(tmp_path))
    list_files.hand_over(arriving := write(tmp_path / "new/_data", imported), data)
    shutil.rmtree(data)
    assert not read_listing(arriving.rename(data)).version.id
    update(data, ONE)
    assert read(data) == ONE | imported


@pytest.mark.parametrize(
    ("mount", "present", "is_given_up"),
    [
        ("type=tmpfs", {}, True),
        ("source=up", {}, True),
        ("source=up", {".gitignore": "*"}, True),
        ("source=up", {"photo": "1"}, True),
        ("source=up", {"other": "2"}, False),
        ("source=up,volume-nocopy", {}, False),
        ("type=bind,source=/srv", {}, False),
    ],
)
async def test_hidden_files_are_given_up_only_if_they_are_disposable_or_copied(
    tmp_path, monkeypatch, mount, present, is_given_up
):
    async def copy_up(source, target, merges):
        shutil.copytree(source, target, dirs_exist_ok=True)

    monkeypatch.setattr(new_mounts, "copy_up", copy_up)
    volumes, kept = Volumes(tmp_path), KeptPath(path="/app", volume="code")
    update(data := write(volumes.mountpoint("code"), {}), ONE)
    write(data, {"uploads/photo": "1"})
    target = write(volumes.mountpoint("up"), present)
    task = Task(spec={"container": {"mounts": [parse_mount(f"{mount},target=/app/uploads")]}})
    update(data, ONE, mount_points=["uploads"], given_up=await new_mounts.settle(volumes, task, kept))
    assert (writes.has_writes(data), writes.has_writes(data, with_given_up=True)) == (not is_given_up, True)
    assert read(target) == present | ({"photo": "1"} if is_given_up and "up" in mount else {})
    # What the program deletes from the volume does not come back.
    (target / "photo").unlink(missing_ok=True)
    assert (await new_mounts.settle(volumes, task, kept), "photo" in read(target)) == (
        ("uploads",) * is_given_up,
        False,
    )
    assert await new_mounts.settle(volumes, Task(), kept) == ()
