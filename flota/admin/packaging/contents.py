"""The contents of the Debian package: flota's files, Python, libraries, units, manual pages and maintainer scripts.

One package serves all releases of Debian and its derivatives, so a repository needs only one suite.
"""

import gzip
import re
import tempfile
from collections.abc import Iterator, Mapping
from importlib.metadata import version as version_of
from pathlib import Path

from flota.admin.machine import installation
from flota.admin.packaging import interpreter
from flota.admin.packaging.archive import File, Link, write_deb
from flota.admin.packaging.libraries import PROCESSORS, fetch_libraries, fetch_python, files_below
from flota.admin.packaging.sources import own_sources
from flota.cli import manual
from flota.cli.commands.completion import script_for
from flota.cli.main import root
from flota.integrations.package_files import SOURCES_FILE, VERSION, BadPackage, file_name
from flota.specs.features import OLDEST_COMMIT, OLDEST_RELEASE
from flota.v1.upgrades_pb2 import Package

# HAProxy 2.8.0 to 2.8.14 hides cut-off responses, and the proxy's filter cannot help it. Ubuntu's updates are newer.
_SAFE_HAPROXY = "haproxy (<< 2.8) | haproxy (>= 2.8.15)"
_DEBIAN = Path(__file__).with_name("debian")
_FLOTA = Path(__file__).parents[2]
# Python's prefix. postinst links its files into /usr/lib/flota/VERSION, and flota runs from there.
_HOME = "usr/lib/flota/package"
_PROGRAM = """#!/usr/lib/flota/{version}/bin/python -P
import sys

from flota.cli.entry import main

sys.exit(main())
"""
_COMPLETIONS = {
    "bash": "bash-completion/completions/flota",
    "zsh": "zsh/vendor-completions/_flota",
    "fish": "fish/vendor_completions.d/flota.fish",
}

type _Entries = Iterator[tuple[str, File | Link]]


def make_package(version: str, architecture: str, folder: Path) -> Path:
    """Build the package in `folder` and return its path. Blocks. Raises BadPackage."""
    if architecture not in PROCESSORS:
        raise BadPackage(f"invalid architecture {architecture!r}: {' or '.join(PROCESSORS)} is needed")
    if not VERSION.fullmatch(version) or not re.fullmatch(r"(\d+:\d[^:]*|[^:]*)(?<!-)", version):
        raise BadPackage(f"invalid version {version!r}: a Debian version is needed, such as 1.2.0 or 1.2.0+1")
    target = folder / file_name(Package(version=version, architecture=architecture))
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.absolute(), prefix=".") as name:
            scratch = Path(name)
            own = {f"flota/{path}": file for path, file in files_below(_FLOTA)}
            data = dict(_environment(version, fetch_libraries(architecture, scratch) | own))
            data.update((f"{_HOME}/{path}", _copy(file)) for path, file in fetch_python(architecture, scratch).items())
            data.update([*_system_files(), *_documents(scratch)])
            # Use the sources' time, not the current time, so that a repeated command builds an identical file.
            modified = int(max(file.stat().st_mtime for file in own.values()))
            write_deb(scratch / target.name, _control(version, architecture, data), data, modified)
            (scratch / target.name).replace(target)
    except OSError as error:
        raise BadPackage(str(error)) from None
    return target


def _copy(file: Path) -> File:
    return File(file, is_executable=bool(file.stat().st_mode & 0o100))


def _environment(version: str, modules: Mapping[str, Path]) -> _Entries:
    site, release = f"{_HOME}/lib/site-packages", version_of("flota")
    yield from ((f"{site}/{name}", _copy(file)) for name, file in modules.items())
    metadata = f"Metadata-Version: 2.1\nName: flota\nVersion: {release}\n"
    yield f"{site}/flota-{release}.dist-info/METADATA", File(metadata.encode())
    # This is a link in earlier packages too, and dpkg does not replace a link with a directory, or the reverse.
    yield f"{_HOME}/lib/python{interpreter.VERSION}/site-packages", Link("../site-packages")
    yield f"{_HOME}/{SOURCES_FILE}", File(own_sources().SerializeToString())
    # This keeps out the libraries in users' home directories.
    yield f"{_HOME}/pyvenv.cfg", File(b"include-system-site-packages = false\n")
    yield f"{_HOME}/bin/python", Link(f"python{interpreter.VERSION}")
    yield f"{_HOME}/bin/flota", File(_PROGRAM.format(version=version).encode(), is_executable=True)


def _system_files() -> _Entries:
    yield "usr/bin/flota", Link("../lib/flota/current/bin/flota")
    for path, text in installation.wanted_files(Path("/usr/bin/flota"), Path("usr/lib")):
        yield str(path), File(text.encode())


def _documents(scratch: Path) -> _Entries:
    for page in manual.write_all(scratch / "man"):
        yield f"usr/share/man/man1/{page.name}.gz", File(gzip.compress(page.read_bytes(), mtime=0))
    for shell, place in _COMPLETIONS.items():
        yield f"usr/share/{place}", File(f"{script_for(shell, root)}\n".encode())
    for name, file in files_below(_FLOTA / "stacks/examples"):
        yield f"usr/share/doc/flota/examples/{name}", _copy(file)
    yield "usr/share/doc/flota/copyright", File(_DEBIAN / "copyright")


def _control(version: str, architecture: str, data: Mapping[str, File | Link]) -> dict[str, File]:
    """Return the control file and the maintainer scripts."""
    packages = ["libc6 (>= {}.{})".format(*interpreter.OLDEST_GLIBC), *interpreter.SYSTEM_LIBRARIES]
    packages += [*installation.PACKAGE_EXTRAS, _SAFE_HAPROXY, *installation.needed_packages()]
    fields = {
        "version": version,
        "architecture": architecture,
        "size": sum(entry.size for entry in data.values() if isinstance(entry, File)) // 1024,
        "packages": ", ".join(packages),
    }
    control = {"control": File((_DEBIAN / "control").read_text().format(**fields).encode())}
    values = fields | {"oldest_release": OLDEST_RELEASE, "oldest_commit": OLDEST_COMMIT}
    for name in ("preinst", "postinst", "prerm", "postrm"):
        script = re.sub(r"@(\w+)@", lambda found: str(values[found[1]]), (_DEBIAN / name).read_text())
        control[name] = File(script.encode(), is_executable=True)
    return control
