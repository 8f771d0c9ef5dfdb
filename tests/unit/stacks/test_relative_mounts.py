"""Relative bind mounts become shipped files or volumes, and no deployed service loses its data by that."""

import io
import os
import subprocess
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from flota.cli.stack.project import load_stack
from flota.stacks import project_files
from flota.stacks.model import Stack
from flota.stacks.orphaned_data import deployed_storage, orphaned_data
from flota.terminal.failures import CommandFailed
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import Mount


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))


def write(*names: str) -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(name)


def stack_with(volumes: str, more: str = "", *, shipping: bool = True, service: str = "db") -> Stack:
    Path("compose.yml").write_text(f"services:\n  {service}: {{image: busybox, volumes: [{volumes}]}}\n{more}")
    return load_stack(["compose.yml"], (), (), "shop", shipping=shipping)


def deployed_over(volumes: str, existing: list[str], before: Stack | None = None, more: str = "") -> Stack:
    """The stack in a swarm that has the `existing` volumes, and the services of `before`."""
    stack_with(volumes, more)
    services = [Service(spec=spec) for spec in (before.services if before else ())]
    node = Node(description={"volumes": [{"name": name} for name in existing]})
    storage = deployed_storage("shop", services, [node])
    return load_stack(["compose.yml"], (), (), "shop", shipping=True, storage_of=lambda _: storage)


def sources(stack: Stack) -> list[str]:
    """Each mount's volume and subpath, or "copy"."""
    return [
        "copy" if mount.type == Mount.TYPE_IMAGE else f"{mount.source}/{mount.volume_subpath}".rstrip("/")
        for spec in sorted(stack.services, key=lambda spec: spec.annotations.name)
        for mount in spec.task.container.mounts
    ]


def mounts(volumes: str, more: str = "") -> list[Mount]:
    return list(stack_with(volumes, more).services[0].task.container.mounts)


@pytest.mark.parametrize(
    ("files", "volume", "kind"),
    [
        ([], "./a:/a", Mount.TYPE_VOLUME),
        (["a/.gitkeep", "a/b/.gitignore"], "./a:/a", Mount.TYPE_VOLUME),
        (["a/README.md"], "./a:/a", Mount.TYPE_VOLUME),
        (["a/README.md"], "./a:/a:ro", Mount.TYPE_IMAGE),
        (["a/.gitkeep", "a/b/c"], "./a:/a", Mount.TYPE_IMAGE),
        (["a"], "{type: bind, source: a, target: /a, bind: {propagation: slave}}", Mount.TYPE_IMAGE),
        (["a"], "HERE/a:/a", Mount.TYPE_BIND),
    ],
)
def test_the_content_of_a_path_decides_its_mount(files: list[str], volume: str, kind: int) -> None:
    write(*files)
    assert mounts(volume.replace("HERE", os.getcwd()))[0].type == kind


@pytest.mark.parametrize(
    "volume",
    ["./app.conf:/a", "./app.db:/a", "./Caddyfile:/a", "{source: ./a, target: /a, bind: {create_host_path: false}}"],
)
def test_a_missing_file_is_refused_with_its_line(volume: str) -> None:
    with pytest.raises(CommandFailed, match=r"compose.yml:2: .*volumes\[0\].*no such file"):
        stack_with(volume)


def test_a_data_folder_without_a_writer_causes_a_warning() -> None:
    assert "no service writes to it" in stack_with("./certs:/a:ro").warnings[0]
    assert "no service writes to it" not in stack_with("./.db:/a:ro, ./.db/b:/b").warnings[0]


def test_the_shipped_files_of_a_single_replica_cause_no_warning() -> None:
    write("a")
    assert (stack_with("./a:/a:ro").warnings, stack_with("./a:/a").warnings) == ([], [])


@pytest.mark.parametrize(
    ("change", "is_same"),
    [
        ("touch -d 2001-01-01 a/f; chmod 600 a/f; touch other a/.git", True),
        ("echo >>a/f", False),
        ("chmod +x a/f", False),
        ("mv a/f a/g", False),
        ("ln -sf g a/link", False),
    ],
)
def test_the_image_name_depends_only_on_what_git_would_store(change: str, is_same: bool) -> None:
    write("a/f")
    Path("a/link").symlink_to("f")
    before = mounts("./a:/a:ro")
    subprocess.run(["sh", "-ec", change], check=True)
    assert (mounts("./a:/a:ro") == before) == is_same


def test_nested_folders_share_a_volume_and_different_ones_never_do() -> None:
    assert [(one.source, one.volume_subpath) for one in mounts("./a/b:/b, ./a:/a")] == [("shop_a", "b"), ("shop_a", "")]
    found = mounts("./a/b:/1, ./a-b:/2, ./c:/3, c:/4, ./d:/5, e:/6, ./ñ:/7", "volumes: {c: {}, e: {name: shop_d}}")
    assert len({one.source for one in found}) == 7


@pytest.mark.parametrize(
    "prepare", ["chmod 700 data", pytest.param("git init -q; git add conf data/.keep", marks=pytest.mark.needs("git"))]
)
def test_data_of_this_machine_is_not_shipped(prepare: str) -> None:
    write("data/table", "data/.keep", "conf/site")
    subprocess.run(["sh", "-ec", prepare], check=True)
    stack = stack_with("./data:/data, .:/app")
    assert stack.local_data == {"shop_data": "./data"}
    (copy := Path("copy").absolute()).mkdir()
    stack.shipments[0].pack(copy / "files.tar", 1)
    with tarfile.open(copy / "files.tar") as tar:
        assert sorted(tar.getnames()) == ["content", "content/compose.yml", "content/conf", "content/conf/site"]


def packed(volume: str, time: int = 7) -> tuple[str, dict[str, tuple[int, int, bytes | str]]]:
    with TemporaryDirectory() as folder:
        key = stack_with(volume).shipments[0].pack(Path(folder, "files.tar"), time)
        with tarfile.open(Path(folder, "files.tar")) as tar:
            return key, {
                one.name: (one.mode, one.mtime, tar.extractfile(one).read() if one.isreg() else one.linkname)
                for one in tar
            }


def test_an_archive_has_contents_links_and_executable_bits() -> None:
    long, large = "ñ" * 120, os.urandom(200_001)
    write("site/.env", f"site/bin/{long}")
    Path("site/.env").write_bytes(large)
    Path("site/bin", long).write_bytes(b"")
    Path("site/bin", long).chmod(0o4700)
    Path("site/link").symlink_to(f"bin/{long}")
    assert packed("./site:/site:ro")[1] == {
        "content": (0o755, 7, ""),
        "content/.env": (0o644, 7, large),
        "content/bin": (0o755, 7, ""),
        f"content/bin/{long}": (0o755, 7, b""),
        "content/link": (0o777, 7, f"bin/{long}"),
    }
    assert packed("./site/.env:/env:ro")[1] == {"content": (0o644, 7, large)}


def test_a_change_that_keeps_size_and_time_is_shipped() -> None:
    write("site/page")
    page = Path("site/page")
    page.write_text("one")
    before, image, key = page.stat(), stack_with("./site:/site:ro").shipments[0].image, packed("./site:/site:ro")[0]
    assert packed("./site:/site:ro", time=8)[0] == key
    page.write_text("two")
    os.utime(page, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert stack_with("./site:/site:ro").shipments[0].image != image
    assert packed("./site:/site:ro")[0] != key


@pytest.mark.parametrize("text", ["", "longer" * 200])
def test_a_file_that_changes_while_it_is_packed_leaves_a_whole_archive(text: str, monkeypatch) -> None:
    write("site/a", "site/log", "site/z")
    walk = project_files._walk

    def changing(*arguments):
        for entry in walk(*arguments):
            if entry.name == "log":
                Path(entry.path).write_text(text)
            yield entry
            Path("site/log").write_text("short")

    monkeypatch.setattr(project_files, "_walk", changing)
    files = packed("./site:/site:ro")[1]
    assert (len(files), files["content/log"][2]) == (4, text.encode())


@pytest.mark.parametrize("length", [1, 91, 92, 93, 100, 101, 503, 504, 511, 512])
def test_an_archive_has_the_bytes_that_tarfile_writes(length: int) -> None:
    name = "".join("/" if at % 200 == 199 else "n" for at in range(length))
    write(f"site/{name}", "site/ñ")
    Path(os.fsdecode(b"site/\xff")).touch()
    Path("site/link").symlink_to(name)
    expected = io.BytesIO()
    with TemporaryDirectory() as folder:
        stack_with("./site:/site:ro").shipments[0].pack(archive := Path(folder, "files.tar"), 1_800_000_000)
        with tarfile.open(archive) as tar, tarfile.open(fileobj=expected, mode="w", format=tarfile.GNU_FORMAT) as copy:
            assert {f"content/{name}", "content/link", "content/ñ"} < set(tar.getnames())
            for entry in tar:
                copy.addfile(entry, tar.extractfile(entry) if entry.isreg() else None)
        assert archive.read_bytes().rstrip(b"\0") == expected.getvalue().rstrip(b"\0")


def test_a_name_that_a_layer_takes_for_a_deletion_is_refused() -> None:
    write("site/.wh.page")
    with pytest.raises(ValueError, match=r"no name can begin with \.wh\."):
        packed("./site:/site:ro")
    assert list(packed("./site/.wh.page:/page:ro")[1]) == ["content"]


def remedies(old: Stack, new: Stack, volumes: tuple[str, ...] = (), never_ran: tuple[str, ...] = ()) -> list[str]:
    live = {spec.annotations.name: spec for spec in old.services}
    return [one.remedy for one in orphaned_data("shop", new.services, live, volumes, never_ran)]


@pytest.mark.parametrize(("volume", "service"), [("./data:/a", "db"), ("./data:/b", "db"), ("./data:/a", "renamed")])
def test_a_deployed_bind_mount_becomes_a_volume_only_if_that_volume_exists(volume: str, service: str) -> None:
    old, new = stack_with("./data:/a", shipping=False), stack_with(volume, service=service)
    assert "flota volume create shop_data" in remedies(old, new)[0]
    assert remedies(old, new, volumes=("shop_data",)) == remedies(old, new, never_ran=("shop_db",)) == [""]


def test_a_deployed_data_folder_must_keep_its_volume() -> None:
    old = stack_with("./data/db:/a")
    assert remedies(old, old) == remedies(old, stack_with("data-db:/a", "volumes: {data-db: {}}")) == []
    assert "--ship-files" in remedies(old, stack_with("./data/db:/a", shipping=False))[0]
    assert "volume create shop_dtaa-db (with --node" in remedies(old, stack_with("./dtaa/db:/a"))[0]
    write("data/db/seed")
    assert "files from ./data/db, or declare data-db under volumes:" in remedies(old, stack_with("./data/db:/a"))[0]


def test_a_writable_bind_mount_becomes_shipped_files_only_if_they_are_read_only() -> None:
    write("a/f")
    old = stack_with("./a:/a", shipping=False)
    assert "add :ro" in remedies(old, stack_with("./a:/a"))[0]
    assert remedies(old, stack_with("./a:/a:ro")) == []


def test_adding_or_removing_a_parent_mount_does_not_switch_a_data_folder_to_an_older_volume() -> None:
    alone, nested = stack_with("./data/db:/a"), stack_with("./data/db:/a, ./data:/all:ro")
    both = ("shop_data", "shop_data-db")
    assert "declare data-db under volumes:" in remedies(alone, nested, both)[0]
    assert "declare data under volumes: and mount it with subpath db" in remedies(nested, alone, both)[0]
    named = stack_with("{type: volume, source: data, target: /a, volume: {subpath: db}}", "volumes: {data: {}}")
    assert remedies(nested, named, both) == []


def test_a_data_folder_switches_to_a_named_volume_only_if_that_volume_exists() -> None:
    old, new = stack_with("./data/db:/a"), stack_with("db:/a", "volumes: {db: {}}")
    assert "declare data-db under volumes:" in "".join(remedies(old, new))
    assert remedies(old, new, ("shop_db",)) == [""]


@pytest.mark.parametrize("mode", ["ro", "rw"])
def test_a_mistyped_path_does_not_replace_files_with_an_empty_volume(mode: str) -> None:
    write("conf/site")
    old, new = stack_with(f"./conf:/a:{mode}"), stack_with(f"./cnof:/a:{mode}")
    assert "./cnof has no files" in "".join(remedies(old, new))
    assert not any(remedies(old, new, ("shop_cnof",)))
    write("conf/more")
    assert remedies(old, stack_with(f"./conf:/a:{mode}")) == []


@pytest.mark.parametrize(("more", "warns"), [("", True), (", ./data/db:/all/db:ro", False)])
@pytest.mark.parametrize("files", [["data/conf"], ["data/conf", "data/db/seed"]])
def test_a_shipped_copy_that_misses_another_services_writes_causes_a_warning(
    files: list[str], more: str, warns: bool
) -> None:
    write(*files)
    stack = stack_with("./data/db:/a", f"  backup: {{image: busybox, volumes: [./data:/all:ro{more}]}}")
    said = "service backup: /all is a copy, and lacks what db writes to ./data/db"
    assert any(said in warning for warning in stack.warnings) == (warns or "data/db/seed" in files)


@pytest.mark.needs("git")
def test_data_is_not_shipped_when_git_refuses_the_repository(monkeypatch: pytest.MonkeyPatch) -> None:
    write("data/table", "conf/site")
    subprocess.run(["sh", "-ec", "git init -q; git add conf"], check=True)
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    with pytest.raises(CommandFailed, match=r"cannot mount ./data: .*safe.directory"):
        stack_with("./data:/data")


def test_a_dropped_services_shipped_files_do_not_block_a_new_services_data_folder() -> None:
    write("proxy/site")
    assert remedies(stack_with("./proxy:/config:ro"), stack_with("./wiki:/config", service="wiki")) == []


def test_a_gitkeep_marks_a_path_with_a_file_extension_as_a_data_folder() -> None:
    with pytest.raises(CommandFailed, match=r"add a \.gitkeep"):
        stack_with("./graph.db:/a")
    write("graph.db/.gitkeep")
    assert mounts("./graph.db:/a")[0].source == "shop_graph-db"


@pytest.mark.parametrize(
    ("volumes", "existing", "expected"),
    [
        ("./data:/a", ["shop_data"], ["shop_data"]),
        # A reader sees what the writer writes.
        ("./data:/a:ro, ./data:/b", ["shop_data"], ["shop_data", "shop_data"]),
        ("./data:/a", ["other_data", "shop_conf"], ["copy"]),
        # Folders within it share the volume, unless they have their own. A file is still shipped.
        ("./data:/a, ./data/sub:/b, ./data/rows:/c", ["shop_data"], ["shop_data", "shop_data/sub", "copy"]),
        ("./data:/a, ./data/new:/b", ["shop_data"], ["shop_data", "shop_data/new"]),
        ("./data:/a, ./data/new:/b", ["shop_data", "shop_data-new"], ["shop_data", "shop_data-new"]),
    ],
)
def test_a_new_service_mounts_a_folder_from_its_existing_volume(volumes, existing, expected) -> None:
    write("data/rows", "data/sub/rows")
    first = deployed_over(volumes, existing)
    assert sources(first) == expected
    second = deployed_over(volumes, existing, first)
    assert second.services == first.services
    for stack in (first, second):
        lines = [text for text in stack.warnings if "existing volume" in text]
        assert ["from the existing volume shop_data" in line for line in lines] == [True] * (expected != ["copy"])


def test_a_folder_that_is_only_read_is_shipped_although_its_volume_exists() -> None:
    write("data/rows")
    first = deployed_over("./data:/a:ro", ["shop_data"])
    assert sources(first) == ["copy"]
    assert any("the existing volume shop_data is not used; to use that" in text for text in first.warnings)
    second = deployed_over("./data:/a:ro", ["shop_data"], first)
    assert (second.services, second.warnings) == (first.services, [])


def test_a_mount_that_has_adopted_a_volume_keeps_it_when_it_is_only_read() -> None:
    write("data/rows")
    stack = deployed_over("./data:/a:ro", ["shop_data"], deployed_over("./data:/a", ["shop_data"]))
    assert sources(stack) == ["shop_data"]
    assert any("from the existing volume shop_data" in text for text in stack.warnings)


def test_a_declared_volume_of_the_same_name_does_not_replace_a_folder() -> None:
    write("data/rows")
    stack = deployed_over("./data:/a, data:/b", ["shop_data"], more="volumes: {data: {}}")
    assert sources(stack) == ["copy", "shop_data"]


def test_a_deployed_mount_keeps_its_meaning() -> None:
    write("data/rows")
    copying = deployed_over("./data:/a", [])
    assert deployed_over("./data:/a", ["shop_data"], copying).services == copying.services
    web = "  web: {image: busybox, volumes: [./data:/a]}"
    assert sources(deployed_over("./data:/a", ["shop_data"], copying, web)) == ["copy", "shop_data"]
    on_volume = deployed_over("./data:/a", ["shop_data"])
    # The volume stays while its node is gone, and at another target.
    assert sources(deployed_over("./data:/b", [], on_volume)) == ["shop_data"]
