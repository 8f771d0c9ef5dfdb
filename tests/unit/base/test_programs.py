"""Children that a large process starts."""

import asyncio
import os
from pathlib import Path

import pytest
import uvloop

from flota.base import programs


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def shell(request, tmp_path: Path):
    def run(script, limit=60.0, given=b""):
        return request.param(programs.run(["sh", "-c", script], {"PATH": os.defpath}, tmp_path, limit, given))

    return run


def test_input_output_and_status(shell) -> None:
    given = bytes(1 << 20)
    assert shell("cat; echo no >&2; exit 3", given=given) == (3, given, b"no\n")


def test_endless_output_is_refused(shell) -> None:
    with pytest.raises(programs.TooMuchOutput, match="64 KiB"):
        shell("yes >&2")


def test_at_the_time_limit_its_children_end_too(shell, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "alive")
    with open(os.open(tmp_path / "alive", os.O_RDONLY | os.O_NONBLOCK), "rb") as alive:
        with pytest.raises(TimeoutError):
            shell("sleep 1000 >alive & wait", limit=0.1)
        os.set_blocking(alive.fileno(), True)
        assert alive.read() == b""
