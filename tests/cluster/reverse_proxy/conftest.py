"""The HAProxy of each supported Debian, and the newest, for tests on loopback."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.reverse_proxy.loopback import ReverseProxy, serving
from tests.needs import TOOLS, require


@pytest.fixture(params=["haproxy", "haproxy-13", "haproxy-newest"])
def haproxy(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put each HAProxy version first in PATH in turn."""
    require(request.param)
    monkeypatch.setenv("PATH", str(Path(TOOLS[request.param]).parent), prepend=os.pathsep)


@pytest.fixture
def front(haproxy: None) -> Iterator[ReverseProxy]:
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
