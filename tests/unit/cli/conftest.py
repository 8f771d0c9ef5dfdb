"""`flota` runs a command line against `daemon`, a real server on a unix socket."""

import os
import pty
import select
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules

import pytest

from flota.cli import commands
from flota.cli.main import main
from tests.unit.cli.daemon import Daemon
from tests.unit.debs import deb

# A command's module that is first imported during a test would keep that test's patches (see tests/conftest.py).
for _module in iter_modules(commands.__path__, "flota.cli.commands."):
    import_module(_module.name)


@dataclass(frozen=True)
class Ran:
    """The exit status and output of a command."""

    status: int
    out: str
    err: str

    @property
    def lines(self) -> list[str]:
        """Standard output, line by line."""
        return self.out.splitlines()


type Flota = Callable[..., Ran]


def with_defaults(defaults: tuple[str, ...], *argv: str) -> list[str]:
    """Prepend the flag-value pairs of `defaults` that `argv` lacks. A repeated flag would cause a warning."""
    pairs = zip(defaults[::2], defaults[1::2], strict=True)
    return [*(word for pair in pairs if pair[0] not in argv for word in pair), *argv]


def on_terminal(daemon: Daemon, *argv: str, **env: str) -> tuple[int, str, str]:
    """Run a command with a terminal as standard output. Return the exit status, terminal output and standard error."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "flota.cli", "-H", daemon.host, *argv],
        stdout=theirs, stderr=subprocess.PIPE, text=True, env=os.environ | env,
    )  # fmt: skip
    os.close(theirs)
    shown = b""
    try:
        while select.select([ours], [], [], 30)[0]:
            shown += os.read(ours, 65536)
    except OSError:
        pass  # The other side is closed.
    finally:
        os.close(ours)
    _, err = process.communicate(timeout=120)
    return process.returncode, shown.decode(), err


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    with Daemon(tmp_path) as daemon:
        yield daemon


@pytest.fixture
def swarm(daemon: Daemon) -> Daemon:
    """A daemon that is the first manager of a swarm, on node m1."""
    daemon.begin()
    return daemon


@pytest.fixture
def working(daemon: Daemon) -> Daemon:
    """A two-node swarm that creates and runs the tasks of its services."""
    daemon.begin()
    daemon.run(daemon.cluster.add_node("w1"))
    daemon.work()
    return daemon


@pytest.fixture
def flota(tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Flota:
    """Run a command and capture its output. The command connects to the test's daemon, if there is one."""
    monkeypatch.setenv("FLOTA_HOST", f"unix://{tmp_path}/flota.sock")
    monkeypatch.delenv("FLOTA_DEBUG", raising=False)
    monkeypatch.setenv("COLUMNS", "200")
    # Tests never query DNS: every host resolves to m1, the first node.
    monkeypatch.setattr("flota.client.routing.route_hosts.look_up", lambda host: {"10.0.0.1"})

    def run(*argv: str) -> Ran:
        capfd.readouterr()
        status = main(list(argv))
        caught = capfd.readouterr()
        return Ran(status, caught.out, caught.err)

    return run


@pytest.fixture
def made_packages(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make the CLI report release 3.0, and record the architectures it builds packages for. See test_packaging.py."""
    made = []

    def make_package(version: str, architecture: str, folder: Path) -> Path:
        made.append(architecture)
        return deb(folder / f"{architecture}.deb", version, architecture)

    monkeypatch.setattr("flota.admin.packaging.versions.version_of", lambda name: "3.0")
    monkeypatch.setattr("flota.admin.upgrade.packages.make_package", make_package)
    return made
