"""Fetches the package's Python (interpreter.py), and the wheels that uv.lock pins, for the target's architecture.

uv or pip fetches the wheels, so that the user's package indexes, credentials and cache apply. Each must have a pinned
hash. The only fetched code that runs on this computer is py-rattler, the client for conda's channels. It has its own
list of hashes, because uv.lock has no wheels for macOS.
"""

import importlib.util
import os
import platform
import re
import shutil
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import distribution
from importlib.resources import files
from pathlib import Path

from flota.admin.packaging import interpreter
from flota.base.processes import blocking_programs
from flota.integrations.package_files import BadPackage

# Maps Debian's architecture names to those in wheel tags.
PROCESSORS = {"amd64": "x86_64", "arm64": "aarch64"}
# The range of glibc minor versions that wheels may require. Debian 12 has 2.36.
_OLDEST_GLIBC, _NEWEST_GLIBC = 17, 34
_TIMEOUT = 1800.0
_UNUSED_SUFFIXES = (".pyc", ".pyi", ".pyx", ".pxd", ".c", ".h")
# The descriptions of Amazon's APIs, apart from Route 53's.
_OTHER_AMAZON_APIS = re.compile(r"boto(?:3|core)/data/(?!route53/)[^/]+/")
# Bookkeeping files that the installer writes.
_INSTALLER_FILES = ("INSTALLER", "RECORD", "REQUESTED", "direct_url.json", "uv_cache.json")


def own_architecture() -> str:
    """Return Debian's name for this machine's architecture, or the kernel's name if it is unsupported."""
    return next((name for name, processor in PROCESSORS.items() if processor == platform.machine()), platform.machine())


def requirements() -> str:
    """Return flota's dependencies as a requirements file with hashes.

    It has no environment markers, because they would be evaluated for this machine instead of the target.
    """
    locked = {one["name"]: one for one in tomllib.loads((files(__package__) / "uv.lock").read_text())["package"]}
    needed: set[str] = set()
    waiting = ["flota"]
    while waiting:
        new = {one["name"] for one in locked[waiting.pop()].get("dependencies", ())} - needed
        needed |= new
        waiting += new
    return "".join(
        f"{name}=={locked[name]['version']} {' '.join('--hash=' + one['hash'] for one in locked[name]['wheels'])}\n"
        for name in sorted(needed)
    )


def fetch_libraries(architecture: str, scratch: Path) -> dict[str, Path]:
    """Download all libraries into `scratch`, and return their files by path below site-packages.

    Raises BadPackage, OSError.
    """
    _install(requirements(), target := scratch / "libraries", PROCESSORS[architecture])
    return {
        name: file
        for name, file in files_below(target)
        if not name.startswith("bin/") and not (file.parent.suffix == ".dist-info" and file.name in _INSTALLER_FILES)
        if not _OTHER_AMAZON_APIS.match(name)
    }


def fetch_python(architecture: str, scratch: Path) -> dict[str, Path]:
    """Download Python into `scratch`, and return its files by path below its prefix. Raises BadPackage, OSError."""
    client, target = scratch / "client", scratch / "python"
    _install((files(__package__) / "rattler.txt").read_text(), client)
    command = [sys.executable, "-P", interpreter.__file__, architecture, str(target)]
    done = blocking_programs.run(command, timeout=_TIMEOUT, env=os.environ | {"PYTHONPATH": str(client)})
    if done.code:
        raise BadPackage(_reason(done))
    return dict(files_below(target))


def _install(pins: str, target: Path, processor: str = "") -> None:
    """Unpack wheels into `target`: those for Linux on `processor`, or else those for this computer."""
    (wanted := target.with_suffix(".txt")).write_text(pins)
    command = [
        *_installer(processor, target.parent), "--quiet", "--python-version", interpreter.VERSION, "--target",
        str(target), "--only-binary", ":all:", "--no-deps", "--require-hashes", "--requirement", str(wanted),
    ]  # fmt: skip
    done = blocking_programs.run(command, timeout=_TIMEOUT, env=os.environ | {"NO_COLOR": "1"})
    if done.code:
        raise BadPackage(f"its libraries could not be fetched: {_reason(done)}")


def files_below(folder: Path) -> Iterator[tuple[str, Path]]:
    """Yield the files needed at run time, with their relative paths. Follows symlinks, which a checkout contains."""
    for path in sorted(folder.iterdir()):
        if path.is_dir() and path.name != "__pycache__":
            yield from ((f"{path.name}/{name}", file) for name, file in files_below(path))
        elif path.is_file() and not path.name.startswith(".") and path.suffix not in _UNUSED_SUFFIXES:
            yield path.name, path


def _installer(processor: str, scratch: Path) -> list[str]:
    """Return the install command prefix for that architecture. Prefers the installer that installed flota."""
    uv = shutil.which("uv")
    has_own_pip = importlib.util.find_spec("pip") is not None
    if uv and not (has_own_pip and (distribution("flota").read_text("INSTALLER") or "").strip() == "pip"):
        # Run uv in `scratch`: in the user's directory it would apply the settings of any project there.
        system = [f"--python-platform={processor}-manylinux_2_{_NEWEST_GLIBC}"] if processor else []
        return [uv, "--directory", str(scratch), "pip", "install", "--python", sys.executable, *system]
    pip = [sys.executable, "-P", "-m", "pip"] if has_own_pip else [shutil.which("pip3") or ""]
    if not pip[0]:
        raise BadPackage("its libraries are fetched with uv or pip, and neither is in PATH")
    tags = [*(f"manylinux_2_{minor}" for minor in range(_NEWEST_GLIBC, _OLDEST_GLIBC - 1, -1)), "manylinux2014"]
    platforms = [f"--platform={tag}_{processor}" for tag in tags if processor]
    return [*pip, "install", "--no-input", "--no-user", "--no-compile", "--disable-pip-version-check", *platforms]


def _reason(done: blocking_programs.Result) -> str:
    """Condense the error output of a download to one line, without the warnings."""
    lines = [line for line in done.errors.splitlines() if not line.lower().startswith("warning")]
    return " ".join(" ".join(lines).split())[:500] or done.last_error
