"""A clone keeps its Python however it is reached, because another one makes it rebuild its environment."""

import hashlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PINS = ("flota/admin/packaging/python.toml", "flota/admin/packaging/interpreter.py")


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A clone on a machine where a search finds /searched/python."""
    top = tmp_path / "my clone"
    for name in ("tools/setup/python.sh", ".python-version", *PINS):
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, top / name)
    (uv := top / ".cache/uv/bin/uv").parent.mkdir(parents=True)
    uv.write_text("#!/bin/sh\necho /searched/python\n")
    uv.chmod(0o755)
    return top


def chosen(clone: Path) -> str:
    return subprocess.check_output([clone / "tools/setup/python.sh"], env={"PATH": "/usr/bin:/bin"}, text=True).strip()


def chosen_after(clone: Path, used: Path | str) -> str:
    (clone / ".venv").mkdir(exist_ok=True)
    (clone / ".venv/location").write_text(f"{clone}\n")
    (clone / ".venv/interpreter").write_text(f"{used}\n")
    return chosen(clone)


def test_the_installed_python_of_the_environment_is_kept_under_another_path(clone: Path) -> None:
    assert chosen(clone) == "/searched/python"
    assert chosen_after(clone, sys.executable) == sys.executable


def test_a_python_that_is_gone_or_outdated_is_not_kept(clone: Path) -> None:
    (of_former_pins := clone / ".cache/python3").symlink_to(sys.executable)
    for used in (clone.parent / "gone", "/bin/echo", of_former_pins):
        assert chosen_after(clone, used) == "/searched/python"


def test_a_link_to_the_clone_leads_to_the_same_downloaded_python(clone: Path) -> None:
    digest = hashlib.sha256(b"".join((clone / name).read_bytes() for name in PINS)).hexdigest()
    (folder := clone / ".cache/python" / digest[:16]).mkdir(parents=True)
    (link := clone.with_name("link")).symlink_to(clone)
    assert Path(chosen(link)).parents[1] == folder
