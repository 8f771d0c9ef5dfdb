"""Builds from a Git commit: forbidden options, and the digest that decides whether an image is reused."""

import os
import tarfile
import time
from contextlib import nullcontext
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flota.base.files.fingerprints import fingerprint
from flota.checkout.builds import _build, _check, _check_fetched, _digest, _dockerfile, _with_commit
from flota.checkout.fetching import Checkout
from flota.checkout.output import BuildOutput
from flota.client.images.build_context import digest_of
from flota.client.images.building import Options
from flota.stacks.errors import ComposeError
from flota.stacks.translation.builds import Build
from flota.v1.local_pb2 import BuildImageMessage


def build_of(folder: Path) -> Build:
    return Build("web", ("web",), str(folder), "", "", "", "", pull=False, no_cache=False)


def test_a_repository_cannot_use_an_ssh_agent_socket_of_the_node(tmp_path: Path) -> None:
    checkout = SimpleNamespace(inside=lambda path: path, submodules=())
    with pytest.raises(ComposeError, match="has no ssh"):
        _check(replace(build_of(tmp_path), ssh_agents={"a": str(tmp_path / "agent")}), checkout, True)


def test_the_digest_follows_the_dockerignore_of_a_dockerfile_outside_the_context(tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    for name, text in {"D": "FROM scratch", "D.dockerignore": "", "app/.dockerignore": "f", "app/f": "1"}.items():
        (tmp_path / name).write_text(text)
    one = replace(build_of(tmp_path / "app"), dockerfile="../D")
    before = _digest(one, Options(), tmp_path, digest_of)
    os.utime(tmp_path / "app/f", (5, 5))
    assert _digest(one, Options(), tmp_path, digest_of) == before
    assert _digest(one, Options(image_ids={"base": "new"}), tmp_path, digest_of) != before
    (tmp_path / "app/f").write_text("2")
    assert _digest(one, Options(), tmp_path, digest_of) != before


@pytest.mark.parametrize(
    "change",
    [
        lambda top: (top / "f").chmod(0o755),
        lambda top: (top / "f").rename(top / "g"),
        lambda top: (top / "empty").mkdir(),
        lambda top: ((top / "link").unlink(), (top / "link").symlink_to("elsewhere")),
    ],
)
def test_the_digest_covers_modes_names_and_links(tmp_path: Path, change) -> None:
    (tmp_path / "f").write_text("1")
    (tmp_path / "link").symlink_to("f")
    before = _digest(build_of(tmp_path), Options(), tmp_path, digest_of)
    change(tmp_path)
    assert _digest(build_of(tmp_path), Options(), tmp_path, digest_of) != before


def test_the_digest_does_not_depend_on_the_order_in_which_folders_are_listed(tmp_path: Path, monkeypatch) -> None:
    def reversed_walk(*arguments, walk=os.walk, **options):
        for place, folders, files in walk(*arguments, **options):
            folders.reverse()
            yield place, folders, files

    for name in "ab":
        (tmp_path / name / "inner").mkdir(parents=True)
    before = digest_of(tmp_path, None)
    monkeypatch.setattr(os, "walk", reversed_walk)
    assert digest_of(tmp_path, None) == before


async def test_old_files_of_a_working_tree_get_the_time_of_the_build(tmp_path: Path, monkeypatch) -> None:
    async def node(call, requests):
        kept = fingerprint(str(tmp_path / "kept"), "kept", (tmp_path / "kept").stat())
        yield BuildImageMessage(question={"paths": ["."], "kept": kept})
        while not (request := await anext(requests)).HasField("answer"):
            times.update({file.name.decode(): file.modified for file in request.unchanged.files})
            if request.data:
                with tarfile.open(fileobj=BytesIO(request.data)) as tar:
                    times.update({entry.name: entry.mtime for entry in tar})

    for name in ("kept", "sent"):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (5, 5))
    monkeypatch.setattr("flota.client.images.building.exchange", node)
    times, began, session = {}, int(time.time()), AsyncMock()
    one = replace(build_of(tmp_path), inline="FROM scratch")
    await _build(session, "shop", one, Options(), Checkout(None, tmp_path), BuildOutput())
    assert times["kept"] == times["sent"] >= began


def test_the_output_of_a_build_is_bounded_plain_and_without_secrets() -> None:
    output = BuildOutput()
    output.hide(b"sesame\n")
    output.hide_values(b'TOKEN="open up"\n')
    for part in (b"line\n" * 100_000, b"\x1b[31mses", b"ame\x1b[0m\x07 and open up\n", b"x" * 1000):
        output.add(part)
    assert output.lines() == [*["line"] * 18, "*** and ***", "x" * 200]


def test_a_dockerfile_in_lower_case_is_found(tmp_path: Path) -> None:
    (tmp_path / "dockerfile").write_text("FROM scratch")
    assert _dockerfile(build_of(tmp_path)) == tmp_path / "dockerfile"


@pytest.mark.parametrize(
    ("path", "ignored", "is_used"),
    [
        (".", "", True),
        ("docs/theme/a.css", "", True),
        (".", "*\n!docs/theme/css", True),
        (".", "docs/theme/*.md", True),
        ("src", "", False),
        (".", "docs", False),
        (".", "docs/theme/*", False),
    ],
)
def test_a_submodule_fails_only_a_build_that_reads_it(tmp_path: Path, path: str, ignored: str, is_used: bool) -> None:
    checkout = Checkout(None, tmp_path, submodules=(tmp_path / "files/docs/theme",))
    checkout.submodules[0].mkdir(parents=True)
    (checkout.top / ".dockerignore").write_text(ignored)
    with pytest.raises(ComposeError, match="is a submodule") if is_used else nullcontext():
        _check_fetched(build_of(checkout.top), checkout, "", [path])


def test_a_build_that_does_not_name_the_commit_does_not_depend_on_it(tmp_path: Path) -> None:
    one = replace(build_of(tmp_path), inline="FROM scratch")
    assert _with_commit(one, "abc") == one
