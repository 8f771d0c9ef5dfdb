"""The HAProxy of each supported Debian, and the newest, for tests on loopback."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.cluster.reverse_proxy.loopback import ReverseProxy, serving
from tests.needs import HAPROXIES, TOOLS, require


@cache
def _version(program: str) -> tuple[int, int]:
    major, minor = subprocess.check_output([TOOLS[program], "-v"], text=True).split()[2].split(".")[:2]
    return int(major), int(minor)


@pytest.fixture(params=HAPROXIES)
def haproxy(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> tuple[int, int]:
    """Put each HAProxy version first in PATH in turn, and return it."""
    require(request.param)
    monkeypatch.setenv("PATH", str(Path(TOOLS[request.param]).parent), prepend=os.pathsep)
    return _version(request.param)


@pytest.fixture
def front(haproxy: object) -> Iterator[ReverseProxy]:
    # Socket paths have a length limit, which tmp_path could exceed.
    directory = Path(tempfile.mkdtemp(prefix="door"))
    door = ReverseProxy(directory, "*.tls.test")
    yield door
    door.end()
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def program() -> Iterator[int]:
    """The port of a backend that echoes each request as JSON."""
    with serving() as port:
        yield port
