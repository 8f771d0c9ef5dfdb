"""Receives the contexts of a build, and reads its Dockerfile."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO

from flota.base.background import to_the_end
from flota.rpc.errors import InvalidArgument
from flota.specs.dockerfile.parser import LARGEST
from flota.specs.dockerfile.patterns import IGNORING, Ignored
from flota.v1.local_pb2 import BuildImageRequest
from flota.worker.building import archives, remote
from flota.worker.building.client import Client
from flota.worker.building.steps import in_thread
from flota.worker.images.errors import FULL
from flota.worker.runtime import mounts
from flota.worker.runtime.rootfs_paths import resolve

MAIN = ""
# Most bytes of a context, both compressed and decompressed.
LARGEST_CONTEXT = 8 << 30
_DEFAULT_FILE = "Dockerfile"


async def receive(
    requests: AsyncIterator[BuildImageRequest],
    place: Path,
    largest: int,
    with_room: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]],
) -> dict[str, Path]:
    """Unpack the contexts below `place`; their directories by name. Raises InvalidArgument, OSError.

    `with_room` does a piece of work, and may repeat it if the disk was full.
    """
    found: dict[str, Path] = {}
    name: str | None = MAIN
    while name is not None:
        if name in found:
            raise InvalidArgument.of("build context", name, "it is sent twice")
        found[name] = directory = place / f"context-{len(found)}"
        size = 0
        with TemporaryFile(dir=place) as file:
            while (request := await anext(requests, None)) is not None and request.HasField("data"):
                if size + len(request.data) > largest:
                    raise _too_large(largest)
                await with_room(partial(in_thread, _write, file, size, request.data))
                size += len(request.data)
            await with_room(partial(in_thread, _unpack, file, directory, largest))
        name = request.context if request is not None and request.HasField("context") else None
    return found


async def fetch(address: str, place: Path, client: Client) -> Path:
    """A context from a Git repository, an archive or a single file, below the new directory `place`.

    Raises ValueError, OSError.
    """
    fetched, unpacked = place / "fetched", place / "unpacked"
    for directory in (fetched, unpacked):
        directory.mkdir(parents=True)
        directory.chmod(0o755)
    if remote.is_git(address):
        return await remote.clone(address, fetched, "", client)
    path = fetched / await remote.download(address, fetched, "", client)
    with path.open("rb") as file:
        if not await to_the_end(asyncio.to_thread(archives.is_archive, file)):
            path.rename(fetched / "context")
            return fetched
        await to_the_end(asyncio.to_thread(archives.extract, file, unpacked, None, LARGEST_CONTEXT))
    return unpacked


def _too_large(largest: int) -> InvalidArgument:
    return InvalidArgument(f"the context is too large: at most {largest} bytes are taken (see .dockerignore)")


def _write(file: BinaryIO, offset: int, data: bytes) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(file.fileno(), data[done:], offset + done)


def _unpack(file: BinaryIO, directory: Path, largest: int) -> None:
    if directory.exists():
        mounts.delete(directory)
    directory.mkdir()
    directory.chmod(0o755)
    try:
        if file.seek(0, os.SEEK_END):
            archives.extract(file, directory, (0, 0), largest)
    except archives.TooLarge:
        raise _too_large(largest) from None
    except (archives.BadArchive, OSError) as error:
        if isinstance(error, OSError) and error.errno in FULL:
            raise
        raise InvalidArgument(f"the context is no tar archive that can be unpacked ({error})") from None


def take_dockerfile(options: BuildImageRequest.Options, context: Path) -> str:
    """The Dockerfile's text. If it is in the context, what its .dockerignore excludes is deleted from there.

    Clients send these two files even if they are excluded. Blocks. Raises InvalidArgument, OSError.
    """
    if options.HasField("dockerfile_text"):
        return _text(_DEFAULT_FILE, options.dockerfile_text)
    name = options.dockerfile or _DEFAULT_FILE
    if os.path.normpath(name).startswith("../"):
        raise InvalidArgument.of("dockerfile", name, "a file within the context is needed")
    text = _read(context, name)
    if text is None and name == _DEFAULT_FILE:
        text = _read(context, name.lower())
    if text is None:
        raise InvalidArgument.of("dockerfile", name, "there is no such file in the context")
    own = _read(context, name + IGNORING)
    if ignoring := own if own is not None else _read(context, IGNORING):
        try:
            _delete(context, Ignored(ignoring.removeprefix("\ufeff").split("\n")))
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
    return text


def _read(context: Path, name: str) -> str | None:
    path = resolve(context, name)
    if not path.is_file():
        return None
    with path.open("rb") as file:
        return _text(name, file.read(LARGEST + 1))


def _text(name: str, data: bytes) -> str:
    if len(data) > LARGEST:
        raise InvalidArgument(f"{name} is too large: at most {LARGEST} bytes are allowed")
    return data.decode(errors="surrogateescape")


def _delete(context: Path, ignored: Ignored) -> None:
    # Excluded directories stay if an exception keeps something in them.
    doubtful = []
    waiting = os.listdir(context)
    while waiting:
        name = waiting.pop()
        path = context / name
        if path.is_symlink() or not path.is_dir():
            if name in ignored:
                path.unlink()
        elif name in ignored and not ignored.has_exceptions:
            mounts.delete(path)
        else:
            waiting += (f"{name}/{one}" for one in os.listdir(path))
            if name in ignored:
                doubtful.append(path)
    for path in reversed(doubtful):
        if not os.listdir(path):
            path.rmdir()
