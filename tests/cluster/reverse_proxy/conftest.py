"""The HAProxy of each supported Debian, for tests on loopback."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.reverse_proxy.loopback import ReverseProxy, serving
from tests.needs import TOOLS, require


@pytest.fixture(params=["haproxy", "haproxy-13"])
def haproxy(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Puts it first in PATH."""
    require(request.param)
    monkeypatch.setenv("PATH", str(Path(TOOLS[request.param]).parent), prepend=os.pathsep)


@pytest.fixture
def front(haproxy: None) -> Iterator[ReverseProxy]:
    # Paths of sockets are short.
    directory = Path(tempfile.mkdtemp(prefix="door"))
    door = ReverseProxy(directory, "*.tls.test")
    yield door
    door.end()
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def program() -> Iterator[int]:
    """The port of a program that says what it was asked."""
    with serving() as port:
        yield port
