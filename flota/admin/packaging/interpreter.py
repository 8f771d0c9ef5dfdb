"""`python interpreter.py ARCHITECTURE FOLDER`: assembles the package's Python from the builds that python.toml pins.

The result runs from any folder, without environment variables. It takes `SYSTEM_LIBRARIES` from the distribution, which
keeps them up to date. OpenSSL, expat and mpdecimal come along, because those of Debian 12 are too old for this build.

No code of the builds runs here, so any computer can assemble either architecture. A clone without Python 3.15 starts
this file with the distribution's Python, so it imports nothing of flota. The caller provides py-rattler (rattler.txt).
"""

import asyncio
import hashlib
import json
import os
import re
import struct
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

# Only the functions that download import py-rattler, and Python 3.11 has no `lazy import`.

VERSION = "3.15"
PINS = Path(__file__).with_name("python.toml")
# Maps Debian's architecture names to conda's.
PLATFORMS = {"amd64": "linux-64", "arm64": "linux-aarch64"}
MIRROR_VARIABLE = "FLOTA_CONDA_CHANNEL"
# The C library of Debian 12, the oldest supported system.
OLDEST_GLIBC = (2, 36)
# The other Debian packages whose libraries the interpreter and the wheels load.
SYSTEM_LIBRARIES = (
    "libbz2-1.0",
    "libffi8",
    "libgcc-s1",
    "liblzma5",
    "libsqlite3-0",
    "libstdc++6",
    "libzstd1",
    "zlib1g",
)

_DOWNLOAD_TIMEOUT = 1800
_URL = re.compile(r"https?://\S+", re.IGNORECASE)
_COMPILED = re.compile(
    rf"bin/python{VERSION}|lib/lib(ssl|crypto|expat|mpdec)\.so\.\d+|lib/python{VERSION}/lib-dynload/.*\.so"
)
# Besides tests and build files, this drops the modules that would need more libraries.
_UNUSED = re.compile(
    rf".*\.(pyc|orig)|lib/python{VERSION}/("
    r"(test|idlelib|tkinter|turtledemo|curses|ensurepip|pydoc_data|site-packages|config-[^/]*)/.*"
    r"|lib-dynload/(_test|_ctypes_test|_xx|xx|_tkinter|_curses|_uuid|readline).*)"
)
# What replaces the builder's folder in a build's files. OpenSSL then finds the system's authorities and settings in
# /usr/lib/ssl, and Python the time zones in /usr/share/zoneinfo.
_OPENSSL_PREFIX, _PREFIX = b"/usr/lib", b"/usr"

# From elf(5), for 64-bit little-endian files: the offsets of e_shoff and e_shnum, Elf64_Shdr, SHF_ALLOC and SHT_NOBITS.
_TABLE_AT, _COUNT_AT = 40, 60
_SECTION_HEADER = struct.Struct("<IIQQQQ24s")
_LOADED, _NO_BITS = 2, 8


class _Section(NamedTuple):
    name: int
    kind: int
    flags: int
    address: int
    offset: int
    size: int
    rest: bytes


def pinned(architecture: str) -> dict[str, str]:
    """Return the SHA-256 of each pinned file, by its path in a channel."""
    builds = tomllib.loads(PINS.read_text())[architecture]
    return {f"{PLATFORMS[architecture]}/{name}.conda": digest for name, digest in builds.items()}


def channel() -> str:
    """Return the name or URL of the channel that has the builds. Raises ValueError."""
    mirror = os.environ.get(MIRROR_VARIABLE)
    # rattler would take anything else for the name of a public channel, and send it there.
    if mirror and not _URL.fullmatch(mirror):
        raise ValueError("an HTTP or HTTPS URL is needed")
    return mirror or "conda-forge"


async def download(architecture: str, folder: Path) -> list[Path]:
    """Put the pinned files into `folder`, laid out as in a channel, and return them. Checks their hashes."""
    from rattler import Channel, Client  # noqa: PLC0415
    from rattler.package_streaming import download_to_path  # noqa: PLC0415

    client, base = Client.default_client(timeout=_DOWNLOAD_TIMEOUT), Channel(channel()).base_url
    files = []
    for path, digest in pinned(architecture).items():
        (file := folder / path).parent.mkdir(parents=True, exist_ok=True)
        await download_to_path(client, f"{base}{path}", file)
        if hashlib.sha256(file.read_bytes()).hexdigest() != digest:
            raise ValueError(f"{file.name} does not have the hash that {PINS.name} pins")
        files.append(file)
    return files


def assemble(architecture: str, folder: Path) -> None:
    """Write the interpreter, its libraries and their licences into `folder`."""
    from rattler.package_streaming import extract  # noqa: PLC0415

    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        for file in asyncio.run(download(architecture, Path(scratch))):
            extract(file, build := file.with_suffix(""))
            for path, content in _files(build.name.rsplit("-", 2)[0], build):
                (folder / path).parent.mkdir(parents=True, exist_ok=True)
                (folder / path).write_bytes(content)
    (folder / f"bin/python{VERSION}").chmod(0o755)


def _files(name: str, build: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the path and content of each needed file of an unpacked build."""
    prefix = _OPENSSL_PREFIX if name == "openssl" else _PREFIX
    for entry in json.loads((build / "info/paths.json").read_bytes())["paths"]:
        is_compiled = _COMPILED.fullmatch(path := entry["_path"])
        if (is_compiled or path.startswith(f"lib/python{VERSION}/")) and not _UNUSED.fullmatch(path):
            content = (build / path).read_bytes()
            if placeholder := entry.get("prefix_placeholder", "").encode():
                content = _relocated(content, placeholder, prefix, is_binary=entry["file_mode"] == "binary")
            yield path, _stripped(content) if is_compiled else content
    for licence in (licences := build / "info/licenses").rglob("*"):
        if not licence.is_dir():
            yield f"licences/{name}/{licence.relative_to(licences)}", licence.read_bytes()


def _relocated(content: bytes, placeholder: bytes, prefix: bytes, *, is_binary: bool) -> bytes:
    """Replace the builder's folder, as conda does. In a binary file, each C string is padded to its former length."""
    if not is_binary:
        return content.replace(placeholder, prefix)
    strings = re.compile(re.escape(placeholder) + rb"[^\0]*")
    return strings.sub(lambda found: found[0].replace(placeholder, prefix).ljust(len(found[0]), b"\0"), content)


def _stripped(program: bytes) -> bytes:
    """Drop the sections of an ELF file that are never loaded. strip(1) would do that only for its own architecture.

    The table of sections and their names stay, because `python -m asyncio ps` and the sampling profiler read them.
    """
    [table] = struct.unpack_from("<Q", program, _TABLE_AT)
    count, names = struct.unpack_from("<HH", program, _COUNT_AT)
    sections = list(map(_Section._make, _SECTION_HEADER.iter_unpack(program[table:][: count * _SECTION_HEADER.size])))
    end = max(one.offset + one.size for one in sections if one.flags & _LOADED and one.kind != _NO_BITS)
    headers = [_SECTION_HEADER.pack(*one) if one.flags & _LOADED else bytes(_SECTION_HEADER.size) for one in sections]
    headers[names] = _SECTION_HEADER.pack(*sections[names]._replace(offset=end))
    result = bytearray(program[:end] + program[sections[names].offset :][: sections[names].size])
    result += bytes(-len(result) % 8)
    struct.pack_into("<Q", result, _TABLE_AT, len(result))
    return b"".join([result, *headers])


def _main(architecture: str, folder: str) -> None:
    try:
        assemble(architecture, Path(folder))
    except Exception as error:  # noqa: BLE001 - rattler's errors have no common base
        source = "the mirror" if os.environ.get(MIRROR_VARIABLE) else channel()
        # A URL may have a token in its path, and a signature after a redirect. Only the file's name is shown.
        why = _URL.sub(lambda url: re.sub(r"\?[^)]*", "", url[0]).rpartition("/")[2], " ".join(str(error).split()))
        print(
            f"Python could not be fetched from {source}: {why}; {MIRROR_VARIABLE} names a mirror's URL", file=sys.stderr
        )
        # Just after a request, a thread of rattler may abort an interpreter that shuts down.
        os._exit(1)


if __name__ == "__main__":
    _main(*sys.argv[1:])
