"""Input files are read correctly with the encodings and line endings of Windows, editors and shells."""

from collections.abc import Callable
from pathlib import Path

import pytest

from flota.cli.arguments.environment import read_environment
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

COMPOSE = """\
services:
  web:
    image: example/web:1.2
    env_file: [shop.env]
    environment: ["GREETING=${GREETING}"]
"""
ENVIRONMENT = "# The shop\nNAME=shop\nCITY=Zürich, 世界\n"
DOTENV = 'GREETING="Grüße, 世界"\n'
WAYS: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "a byte-order mark": lambda text: text.encode("utf-8-sig"),
    "Windows' line ends": lambda text: text.replace("\n", "\r\n").encode(),
    "an old Mac's line ends": lambda text: text.replace("\n", "\r").encode(),
    "no last line end": lambda text: text.rstrip("\n").encode(),
    "blank lines at the end": lambda text: f"{text}\n\n  \n".encode(),
}


@pytest.mark.parametrize("way", WAYS)
def test_stack_files_are_read_with_any_line_ending(flota: Flota, tmp_path: Path, way: str) -> None:
    for name, text in (("compose.yml", COMPOSE), ("shop.env", ENVIRONMENT), (".env", DOTENV)):
        (tmp_path / name).write_bytes(WAYS[way](text))
    done = flota("stack", "config", "-c", str(tmp_path / "compose.yml"))
    assert (done.status, done.err) == (0, "")
    said = done.out.split("environment:\n")[1].split("    image:")[0]
    assert [line.strip() for line in said.splitlines()] == ["CITY: Zürich, 世界", "GREETING: Grüße, 世界", "NAME: shop"]


@pytest.mark.parametrize("way", WAYS)
def test_env_files_are_read_with_any_line_ending(tmp_path: Path, way: str) -> None:
    path = tmp_path / "shop.env"
    path.write_bytes(WAYS[way](ENVIRONMENT))
    with path.open("rb") as file:
        assert read_environment([file], [], {}) == ["NAME=shop", "CITY=Zürich, 世界"]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize("other", ["compose.yml", "shop.env", ".env"])
def test_a_file_in_another_encoding_is_refused(flota: Flota, tmp_path: Path, other: str, encoding: str) -> None:
    for name, text in (("compose.yml", COMPOSE), ("shop.env", "A=1"), (".env", "B=1")):
        (tmp_path / name).write_text(f"# Zürich\n{text}", encoding if name == other else "utf-8")
    done = flota("stack", "config", "-c", str(tmp_path / "compose.yml"))
    assert done.status == 1
    assert f"{other}:1: it is not text in UTF-8" in done.err


def test_env_file_errors_include_the_line_number(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    file = tmp_path / "shop.env"
    file.write_text('NAME="shop"\n\nTWO WORDS=x\n')
    done = flota("service", "create", "-d", "--env-file", str(file), "busybox")
    assert done.status == 125
    assert done.err.splitlines() == [
        f"Warning: {file}:1: the quotes belong to the value of NAME: leave them out",
        f"flota: invalid --env-file: {file}:3: 'TWO WORDS=x': KEY=VALUE or KEY is needed, without spaces in KEY",
    ]


def test_a_compose_file_may_be_json(flota: Flota, tmp_path: Path) -> None:
    file = tmp_path / "compose.json"
    file.write_bytes('{"services": {"web": {"image": "example/web:1", "command": ["a", "ü"]}}}\r\n'.encode("utf-8-sig"))
    done = flota("stack", "config", "-c", str(file))
    assert (done.status, done.err) == (0, "")
    assert "- ü" in done.out
