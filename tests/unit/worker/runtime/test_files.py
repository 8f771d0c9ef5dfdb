"""Path resolution inside images, entrypoint checks, and mounts for config.json."""

import os
import platform
import struct
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer, BadProgram, ContainerError, Exit, signal_number
from flota.worker.runtime.execution import entrypoint, oci
from flota.worker.runtime.filesystem import mounts, rootfs_paths


@pytest.fixture
def root(tmp_path: Path) -> Path:
    made = tmp_path / "root"
    (made / "a/b").mkdir(parents=True)
    (made / "a/b/file").write_text("text")
    links = {"absolute": "/a", "out": "../../../a/b", "loop": "loop", "a/up": "..", "chain": "absolute/b"}
    for name, target in links.items():
        (made / name).symlink_to(target)
    return made


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/a/b/file", "a/b/file"),
        ("absolute/b", "a/b"),
        ("/out/file", "a/b/file"),
        ("chain//./file", "a/b/file"),
        ("/a/up/a", "a"),
        ("/../../etc", "etc"),
        ("/nothing/here", "nothing/here"),
        ("/a/b/file/below", "a/b/file/below"),
    ],
)
def test_symlinks_resolve_inside_the_root(root: Path, path: str, expected: str) -> None:
    assert rootfs_paths.resolve(root, path) == root / expected


def test_a_symlink_loop_is_an_error(root: Path) -> None:
    with pytest.raises(OSError, match="loop"):
        rootfs_paths.resolve(root, "/loop/x")


def test_read_text_is_empty_for_anything_but_a_regular_file(root: Path) -> None:
    assert rootfs_paths.read_text(root, "/chain/file") == "text"
    assert rootfs_paths.read_text(root, "/a") == ""
    assert rootfs_paths.read_text(root, "/nothing") == ""
    os.mkfifo(root / "fifo")
    assert rootfs_paths.read_text(root, "/fifo") == ""


def test_a_symlink_to_a_parent_resolves_during_concurrent_renames(root: Path, tmp_path: Path) -> None:
    (tmp_path / "a").touch()
    renames = "import os\nprint(flush=True)\nwhile True: os.rename('a', 'b'); os.rename('b', 'a')"
    with subprocess.Popen([sys.executable, "-c", renames], cwd=tmp_path, stdout=subprocess.PIPE) as renaming:
        try:
            renaming.stdout.readline()
            assert {rootfs_paths.read_text(root, "/a/up/out/file") for _ in range(10_000)} == {"text"}
        finally:
            renaming.kill()


def test_read_text_refuses_a_file_above_1_mib(root: Path) -> None:
    (root / "etc").mkdir()
    (root / "etc/passwd").write_bytes(b"x" * (1 << 20))
    assert len(rootfs_paths.read_text(root, "/etc/passwd")) == 1 << 20
    with (root / "etc/passwd").open("ab") as file:
        file.truncate(1 << 40)
    with pytest.raises(BadContainer, match="/etc/passwd in the container is larger than 1MiB"):
        rootfs_paths.read_text(root, "/etc/passwd")


def elf(machine: int, loader: bytes = b"", *, wide: bool = True, order: str = "<") -> bytes:
    """Return an ELF header with one segment, which names `loader` if that is given."""
    ident = b"\x7fELF" + bytes([2 if wide else 1, 1 if order == "<" else 2]) + bytes(10)
    if wide:
        header = struct.pack(f"{order}HHIQQQIHHHHHH", 2, machine, 1, 0, 64, 0, 0, 64, 56, 1, 0, 0, 0)
        segment = struct.pack(f"{order}IIQQQQQQ", 3 if loader else 1, 4, 200, 0, 0, len(loader), 0, 1)
    else:
        header = struct.pack(f"{order}HHIIIIIHHHHHH", 2, machine, 1, 0, 52, 0, 0, 52, 32, 1, 0, 0, 0)
        segment = struct.pack(f"{order}IIIIIIII", 3 if loader else 1, 200, 0, 0, len(loader), 0, 4, 1)
    return (ident + header + segment).ljust(200, b"\0") + loader


HERE = {"x86_64": 62, "aarch64": 183}[platform.machine()]
LOADER = b"/lib/ld.so\0"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (elf(HERE), None),
        (elf(HERE, b"/a/b/file\0"), None),
        (elf(HERE, LOADER), "'/bin/p', needs '/lib/ld.so', which is not in the image"),
        (elf(22, LOADER, order=">"), f"'/bin/p', is made for s390x; this node is {platform.machine()}"),
        (elf(9999), "is made for another architecture"),
        (b"\x7fELF", "is neither a program nor a script"),
        (b"#!/a/b/file -x\nrest", None),
        (b"#! /bin/none\n", "'/bin/p', needs '/bin/none', which is not in the image"),
        (b"#!/a/b/file\r\n", r"needs '/a/b/file\\r'"),
        (b"#!\n", "has an empty #! line"),
        (b"", "is neither a program nor a script"),
    ],
)
def test_an_entrypoint_needs_a_matching_architecture_and_its_interpreter(
    root: Path, content: bytes, message: str | None
) -> None:
    (root / "bin").mkdir()
    (root / "bin/p").write_bytes(content)
    (root / "bin/p").chmod(0o755)
    if message is None:
        entrypoint.check(root, "p", "/", ["/sbin", "/bin"], lambda _: False)
        return
    with pytest.raises(BadContainer, match=message):
        entrypoint.check(root, "p", "/", ["/sbin", "/bin"], lambda _: False)


def test_a_32_bit_program_passes_the_architecture_check_on_a_64_bit_machine(root: Path) -> None:
    narrow = {"x86_64": 3, "aarch64": 40}[platform.machine()]
    (root / "p").write_bytes(elf(narrow, LOADER, wide=False))
    (root / "p").chmod(0o755)
    with pytest.raises(BadContainer, match=r"needs '/lib/ld\.so'"):
        entrypoint.check(root, "./p", "/", [], lambda _: False)


def test_a_program_or_interpreter_on_a_mount_is_not_checked(root: Path) -> None:
    entrypoint.check(root, "/bin/none", "/", [], lambda path: path.startswith("/bin"))
    entrypoint.check(root, "none", "/", ["/bin"], lambda path: path.startswith("/bin"))
    (root / "p").write_text("#!/bin/none\n")
    (root / "p").chmod(0o755)
    entrypoint.check(root, "p/../p", "/", [], lambda path: path.startswith("/bin"))


@pytest.mark.parametrize(
    ("argument", "env", "mounted", "is_refused"),
    [
        ("bash", elf(HERE), "", True),
        ("file\r", elf(HERE), "", True),
        ("file", elf(HERE), "", False),
        ("bash", elf(HERE), "/a/b/bash", False),
        ("bash", elf(HERE), "/bin/env", False),
        ("-S PATH=/opt bash", elf(HERE), "", False),
        ("bash", elf(HERE) + b"\0ash\0bash\0cat\0env\0", "", False),
        ("bash", elf(HERE) + b"\0ash\0env\0\0assuming bash\0bash\0sh\0", "", True),
        ("bash", b"#!/a/b/file\n", "", False),
    ],
)
def test_a_script_is_refused_only_if_env_cannot_find_its_interpreter(root: Path, argument, env, mounted, is_refused):
    (root / "bin").mkdir()
    for path, content in {"bin/env": env, "p": f"#!/bin/env {argument}\n".encode()}.items():
        (root / path).write_bytes(content)
        (root / path).chmod(0o755)
    with pytest.raises(BadContainer, match="'/p', needs") if is_refused else nullcontext():
        entrypoint.check(root, "/p", "/", ["/bin", "/a/b"], lambda path: path == mounted)
    entrypoint.check(root, "/p", "/", [""], lambda _: False)


def test_only_the_init_process_goes_on_to_a_later_program_in_path(root: Path) -> None:
    for path, text in {"a/p": "#!/bin/none\n", "a/b/p": "#!/a/b/file\n"}.items():
        (root / path).write_text(text)
        (root / path).chmod(0o755)
    for search in (["/a", "/a/b"], ["/a", "/mounted"]):
        entrypoint.check(root, "p", "/", search, lambda path: path == "/mounted/p", has_init=True)
        with pytest.raises(BadContainer, match="needs '/bin/none'"):
            entrypoint.check(root, "p", "/", search, lambda path: path == "/mounted/p")


@pytest.mark.parametrize("rule", ["extension .x", "offset 1\nmagic 4142\nmask dfff"])
def test_a_registered_format_excuses_only_its_own_files(root: Path, rule: str, monkeypatch) -> None:
    (entries := root / "formats").mkdir()
    (entries / "x").write_text(f"enabled\ninterpreter /bin/x\nflags: F\n{rule}\n")
    monkeypatch.setattr("flota.worker.runtime.execution.entrypoint._BINARY_FORMATS", entries)
    for name, text in {"p.x": " aB", "q": " ab"}.items():
        (root / name).write_text(text)
        (root / name).chmod(0o755)
    entrypoint.check(root, "/p.x", "/", [], lambda _: False)
    with pytest.raises(BadContainer, match="is neither"):
        entrypoint.check(root, "/q", "/", [], lambda _: False)


def test_a_relative_program_path_is_resolved_from_the_working_directory(root: Path) -> None:
    (root / "a/b/run").write_text("#!/a/b/file\n")
    (root / "a/b/run").chmod(0o755)
    entrypoint.check(root, "b/run", "/a", [], lambda _: False)
    with pytest.raises(BadContainer, match=r"'b/run', is not in the image$"):
        entrypoint.check(root, "b/run", "/", [], lambda _: False)


def test_mounts_are_ordered_by_depth_and_user_mounts_override_flotas() -> None:
    wanted = [mount_config.tmpfs(Mount(target=path)) for path in ("/a/b/c", "/a", "/etc/hosts")]
    own = [mount_config.file(f"/etc/{name}", Path("/run") / name, read_only=True) for name in ("hosts", "hostname")]
    arranged = mount_config.arrange(wanted, own)
    assert [(one.target, one.kind) for one in arranged] == [
        ("/a", "tmpfs"),
        ("/etc/hosts", "tmpfs"),
        ("/etc/hostname", "bind"),
        ("/a/b/c", "tmpfs"),
    ]


@pytest.mark.parametrize(("path", "expected"), [("/a/../b//c/", "/b/c"), ("//x", "/x"), ("/../x", "/x")])
def test_mount_targets_are_normalized(path: str, expected: str) -> None:
    assert mount_config.target(path) == expected


def test_options_of_a_tmpfs() -> None:
    usual = ("nosuid", "nodev", "noexec")
    assert mount_config.tmpfs(Mount(target="/x")) == HostMount("/x", "tmpfs", "tmpfs", (*usual, "mode=1777"))
    mount = Mount(target="/x", tmpfs_size_bytes=4096, tmpfs_mode=0o700, read_only=True)
    assert mount_config.tmpfs(mount).options == (*usual, "mode=700", "size=4096", "ro")


def test_options_of_a_bind(tmp_path: Path) -> None:
    mount = Mount(source=str(tmp_path), target="/x")
    assert mount_config.bind(mount).options == ("rbind", "rprivate", "rw")
    mount = Mount(source=str(tmp_path), target="/x", read_only=True, bind_nonrecursive=True)
    mount.bind_propagation = Mount.PROPAGATION_RSLAVE
    assert mount_config.bind(mount).options == ("bind", "slave", "ro")


def test_a_read_only_bind_is_recursively_read_only_by_default(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    options = ("rbind", "rprivate", "ro")
    assert mount_config.bind(Mount(source=str(tmp_path), target="/x", read_only=True)).options == (*options, "rro")
    assert mount_config.bind(Mount(source=str(file), target="/x", read_only=True)).options == options
    writable = Mount(source=str(tmp_path), target="/x", read_only=True, bind_writable_below=True)
    assert mount_config.bind(writable).options == options


def test_mounts_below_a_directory() -> None:
    assert Path("/proc") in mounts.below(Path("/proc"))
    assert mounts.is_mounted(Path("/proc"))
    assert not mounts.is_mounted(Path("/proc/self"))


@pytest.mark.parametrize(
    ("output", "kind"),
    [
        ("2024 warning\nexecutable file `x` not found in $PATH: No such file or directory\n", BadProgram),
        ("the path `/x` exists but it is not executable: Operation not permitted", BadProgram),
        ("the path `/etc` is not a regular file: Operation not permitted", BadProgram),
        ("mkdir `/sys/fs/cgroup/x`: No space left on device", ContainerError),
        ("", BadContainer),
    ],
)
def test_runtime_errors_are_classified_as_permanent_or_temporary(output: str, kind: type[ContainerError]) -> None:
    error = oci.error_from(output)
    assert type(error) is kind
    assert "warning" not in str(error)


@pytest.mark.parametrize(
    ("end", "text"),
    [
        (Exit(0), ""),
        (Exit(1), "task: non-zero exit (1)"),
        (Exit(137), "task: non-zero exit (137): SIGKILL"),
        (Exit(137, oom_killed=True), "task: non-zero exit (137): out of memory: its own limit"),
        (
            Exit(137, oom_killed=True, node_was_full=True, largest_user="web.1 uses 3GiB"),
            "task: non-zero exit (137): out of memory: the node was full (web.1 uses 3GiB)",
        ),
        (Exit(255), "task: non-zero exit (255)"),
        (Exit(None), "the container's monitor was lost, and with it the exit code"),
        (Exit(None, by_reboot=True), "the machine went down, and the container with it"),
    ],
)
def test_an_exit_is_described_with_its_code_and_cause(end: Exit, text: str) -> None:
    assert end.describe() == text


@pytest.mark.parametrize(
    ("name", "number"), [("", 15), ("TERM", 15), ("sigint", 2), ("9", 9), ("SIGRTMIN+3", 37), ("RTMAX-1", 63)]
)
def test_signals_by_name(name: str, number: int) -> None:
    assert signal_number(name) == number


@pytest.mark.parametrize("name", ["SIGNOTHING", "0", "65", "-1", "TERM+1", "RTMAX+1"])
def test_unknown_signals_are_refused(name: str) -> None:
    with pytest.raises(ValueError, match=f"unknown signal {name!r}".replace("+", r"\+")):
        signal_number(name)


def test_bind_create_source_keeps_an_existing_file(tmp_path: Path) -> None:
    """`docker run -v` creates a directory only if the source does not exist."""
    (tmp_path / "localtime").write_text("now")
    for name in ("localtime", "made"):
        mount = Mount(type=Mount.TYPE_BIND, source=str(tmp_path / name), target="/x", bind_create_source=True)
        assert mount_config.bind(mount).source == str(tmp_path / name)
    assert ((tmp_path / "localtime").read_text(), (tmp_path / "made").is_dir()) == ("now", True)
