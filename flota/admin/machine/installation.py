"""Installs systemd units and kernel parameters: below /etc for a flota that pip or uv installed, below /usr/lib in the
Debian package.

Writes whole files, and skips those that are up to date. Does not touch running services.
"""

import subprocess
from collections.abc import Callable, Iterator, Sequence
from importlib.resources import files
from pathlib import Path

from flota.base.files import path_checks
from flota.base.processes import blocking_programs

# The program's path in the unit files, as shipped in the Debian package.
_PACKAGED = "/usr/bin/flota"
_PACKAGE = "flota.admin.machine"
_PLACES = {
    "flota.service": ("systemd/system/flota.service",),
    "flota-handover.service": ("systemd/system/flota-handover.service",),
    # For all mounts below /run/flota and /var/lib/flota.
    "mounts.conf": ("systemd/system/run-flota-.mount.d/flota.conf", "systemd/system/var-lib-flota-.mount.d/flota.conf"),
    "slice.conf": ("systemd/system/system.slice.d/10-flota.conf",),
    "60-flota.conf": ("sysctl.d/60-flota.conf",),
}

# Only some features need these, but the Debian package depends on them too.
PACKAGE_EXTRAS = ("git", "haproxy")

_PROGRAM_TIMEOUT = 3600.0

type Run = Callable[[Sequence[str]], tuple[int, str]]


def run(command: Sequence[str]) -> tuple[int, str]:
    """Exit status and output of a program; 127 if it does not exist."""
    try:
        done = blocking_programs.run(command, timeout=_PROGRAM_TIMEOUT, stderr=subprocess.STDOUT)
    except FileNotFoundError as error:
        return 127, str(error)
    return done.code, done.output


def needed_packages() -> list[str]:
    """Debian packages that flota needs at run time."""
    lines = (files(_PACKAGE) / "debian-packages.txt").read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def missing_packages(run: Run = run, also: Sequence[str] = ()) -> list[str]:
    """Return the needed packages that are not installed. Raises FileNotFoundError on a machine without dpkg."""
    wanted = [*needed_packages(), *also]
    status, printed = run(["dpkg-query", "--show", "--showformat=${binary:Package} ${db:Status-Status}\n", *wanted])
    if status == 127:
        raise FileNotFoundError("dpkg-query")
    # dpkg lists libraries as name:architecture.
    installed = {line.split()[0].partition(":")[0] for line in printed.splitlines() if line.endswith(" installed")}
    return [package for package in wanted if package not in installed]


def wanted_files(program: Path, root: Path = Path("/etc")) -> Iterator[tuple[Path, str]]:
    """Yield the path and content of each file to install. The units run `program`."""
    for name, places in _PLACES.items():
        text = (files(_PACKAGE) / name).read_text().replace(_PACKAGED, str(program))
        yield from ((root / place, text) for place in places)


def place(program: Path, root: Path = Path("/etc")) -> list[Path]:
    """Write missing and changed files, and return their paths."""
    written = []
    for path, text in sorted(wanted_files(program, root)):
        if not path_checks.exists(path) or path.read_text() != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            written.append(path)
    return written
