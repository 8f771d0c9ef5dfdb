"""A missing file is False, and a failing disk is an error."""

import ast
import errno
import os
import re
from pathlib import Path

import pytest

from flota.base.files.path_checks import (
    exists,
    is_char_device,
    is_dir,
    is_file,
    is_socket,
    is_symlink,
    lexists,
    matching,
    walk,
)

ROOT = Path(__file__).resolve().parents[4]
CHECKS = (exists, lexists, is_dir, is_file, is_symlink, is_socket, is_char_device)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("file", [exists, lexists, is_file]),
        ("folder", [exists, lexists, is_dir]),
        ("link", [exists, lexists, is_dir, is_symlink]),
        ("loop", [lexists, is_symlink]),
        ("/dev/null", [exists, lexists, is_char_device]),
        ("missing", []),
        ("file/below", []),
        ("null\0", []),
    ],
)
def test_each_kind_of_path(tmp_path, name, expected):
    (tmp_path / "file").touch(0)
    (tmp_path / "folder").mkdir()
    (tmp_path / "link").symlink_to("folder")
    (tmp_path / "loop").symlink_to("loop")
    assert [check for check in CHECKS if check(tmp_path / name)] == expected


@pytest.mark.parametrize("check", CHECKS)
def test_a_disk_error_is_raised(tmp_path, monkeypatch, check):
    def fail(*arguments, **options):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patched:
        patched.setattr(os, "stat", fail)
        with pytest.raises(OSError, match="Input/output error"):
            check(tmp_path)


@pytest.mark.parametrize("pattern", ["*", ".*", "*/users/*", "*/users/b", "a/*", "*/missing", "missing/*", "file/*"])
def test_a_pattern_matches_as_in_pathlib(tmp_path, pattern):
    for name in ("a/users/b", "a/users/c", ".hidden/users/b", "file"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "loop").symlink_to("loop")
    assert matching(tmp_path, pattern) == sorted(tmp_path.glob(pattern))


@pytest.mark.parametrize(
    ("call", "listing"), [("listdir", lambda top: matching(top, "*/users/*")), ("scandir", lambda top: list(walk(top)))]
)
def test_a_listing_fails_on_an_unreadable_folder_but_not_on_a_missing_one(tmp_path, monkeypatch, call, listing):
    (tmp_path / "a/users").mkdir(parents=True)
    assert listing(tmp_path / "missing") == []
    real = getattr(os, call)

    def fail(path):
        if Path(path).name == "users":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(path)

    with monkeypatch.context() as patched:
        patched.setattr(os, call, fail)
        with pytest.raises(OSError, match="Input/output error"):
            listing(tmp_path)


# Ruff bans the functions of `os.path`, but it cannot see methods.
HIDING = {"exists", "is_dir", "is_file", "is_symlink", "is_socket", "is_char_device", "is_block_device", "is_fifo"}
# These only inspect a machine, or handle files that can be made again.
EXEMPT = (
    "flota/base/bytecode.py", "flota/cli/commands/setup.py", "flota/admin/doctor/", "flota/admin/packaging/",
    "flota/admin/provisioning/", "flota/admin/upgrade/", "flota/integrations/package_files.py", "flota/lab/",
    "flota/simulation/", "stacks/examples/",
)  # fmt: skip
# These walk only through /dev and cgroups.
WALK_NO_DISK = ("cgroups.py", "devices.py", "memory_groups.py", "open_files.py", "watchdog_program.py")


def hiding_calls(source, name=""):
    """Yield the numbers of the lines that call such a method, or pass it to a thread."""
    for call in ast.walk(ast.parse(source)):
        if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Attribute):
            continue
        method, arguments = call.func, call.args
        if method.attr == "to_thread" and isinstance(arguments[0], ast.Attribute):
            method, *arguments = arguments
        owner = ast.unparse(method.value)
        has_handler = any(keyword.arg in ("onerror", "on_error") for keyword in call.keywords)
        is_walk = method.attr in ("walk", "fwalk") and (owner == "os" or not arguments)
        if (
            # The methods of `os.DirEntry` raise errors.
            (method.attr in HIDING and not arguments and owner != "entry")
            or method.attr in ("glob", "rglob")
            or (is_walk and not has_handler and name not in WALK_NO_DISK)
        ):
            yield call.lineno


@pytest.mark.slow
def test_code_that_decides_about_stored_data_does_not_use_the_methods_that_hide_errors():
    assert len(list(hiding_calls("a.exists(); b.glob('*'); os.walk(c); asyncio.to_thread(d.is_dir)"))) == 4
    found = [
        f"{name}:{line}"
        for folder in ("flota", "manager", "overlay", "stacks", "worker")
        for file in (ROOT / folder).rglob("*.py")
        if not (name := str(file.relative_to(ROOT))).startswith(EXEMPT)
        if re.search(r"exists|\.is_|glob\(|walk\(", source := file.read_text())
        for line in hiding_calls(source, file.name)
    ]
    assert found == []
