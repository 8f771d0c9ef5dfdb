"""Reading metadata from a package file, and refusing invalid files."""

import hashlib
import os
from pathlib import Path

import pytest

from flota.integrations.package_files import MAX_SIZE, BadPackage, describe
from tests.unit.debs import PACKERS, deb


@pytest.mark.parametrize("packer", PACKERS)
def test_version_architecture_and_digest(tmp_path: Path, packer: str) -> None:
    file = deb(tmp_path / "any name", "1:2.0+a~b", "arm64", packer=packer)
    package = describe(file)
    assert (package.version, package.architecture, package.size) == ("1:2.0+a~b", "arm64", file.stat().st_size)
    assert package.sha256 == hashlib.sha256(file.read_bytes()).hexdigest()


def test_other_files_are_refused(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "page").write_text("<html>Not found</html>")
    os.truncate(deb(tmp_path / "huge", "1"), MAX_SIZE + 1)
    for path, words in (
        (tmp_path / "none", "no such file"),
        (tmp_path / "pipe", "not a file"),
        (tmp_path / "page", "not a Debian package"),
        (tmp_path / "huge", "larger than 512MiB"),
        (deb(tmp_path / "other", "1", name="haproxy"), "'haproxy', not flota"),
        (deb(tmp_path / "path", "1/../../x"), "is invalid"),
    ):
        with pytest.raises(BadPackage, match=words):
            describe(path)


def test_every_truncated_file_is_refused(tmp_path: Path) -> None:
    file = deb(tmp_path / "file", "1", data=b"data")
    for size in reversed(range(file.stat().st_size)):
        os.truncate(file, size)
        with pytest.raises(BadPackage):
            describe(file)
