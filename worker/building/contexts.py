"""Receives the contexts of a build from its client, and reads its Dockerfile."""

import asyncio
import os
import secrets
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from flota.base.background import in_thread, to_the_end
from flota.base.files import path_checks
from flota.base.files.complete_io import write_at
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.dockerfile.context_paths import EVERYTHING
from flota.specs.dockerfile.parser import LARGEST
from flota.specs.dockerfile.patterns import IGNORING, Ignored
from flota.specs.syntax.text_files import NOT_TEXT, decoded
from flota.v1.local_pb2 import BuildImageMessage, BuildImageRequest, BuildQuestion
from flota.worker.building import archives, remote
from flota.worker.building.cache_mounts import CacheMounts, key_of
from flota.worker.building.client import Client
from flota.worker.building.kept_files import KeptFiles
from flota.worker.building.steps import temporary_file
from flota.worker.images.errors import FULL
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.filesystem.rootfs_paths import resolve

MAIN = ""
# Maximum size of a context in bytes, both compressed and decompressed.
LARGEST_CONTEXT = 8 << 30
_DEFAULT_FILE = "Dockerfile"
# Cached context files are not fsynced, so a power loss may truncate them. A worker process therefore reuses only the
# files that it wrote itself.
_THIS_PROCESS = secrets.token_hex()


# Runs a piece of work, and may repeat it if the disk was full.
type DiskFullRetry = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]


class Contexts:
    """The contexts that the client sends, unpacked below `place`. Methods raise InvalidArgument and OSError."""

    def __init__(
        self, client: Client, place: Path, largest: int, retry_if_disk_full: DiskFullRetry, cache: CacheMounts
    ) -> None:
        self._client = client
        self._cache = cache
        self._kept: dict[str, KeptFiles] = {}
        self._in_use = AsyncExitStack()
        self._place = place
        self._largest = largest
        self._retry_if_disk_full = retry_if_disk_full
        # The directory of each context, by the client's name for it.
        self.directories: dict[str, Path] = {}
        self._sizes: Counter[str] = Counter()
        self._received: defaultdict[str, set[str]] = defaultdict(set)
        self._failure: OSError | None = None

    async def open(self) -> None:
        """Create a directory for each context, and receive the contexts unless they are sent on request."""
        options = self._client.options
        expected = [MAIN, *(name for name, value in options.contexts.items() if not value)]
        if options.files_on_request:
            for each in expected:
                await self._add(each)
            return
        name: str | None = MAIN
        while name is not None:
            await self._add(name)
            after = await self._receive(name)
            name = after.context if after is not None and after.HasField("context") else None
        if missing := [each for each in expected if each not in self.directories]:
            raise InvalidArgument.of("build context", missing[0], "its files were not sent")

    async def request(self, name: str, paths: Collection[str]) -> None:
        """Request the paths of a context that the client has not sent yet. Also raises FailedPrecondition."""
        if self._failure is not None:
            # The rest of the failed transfer is still in the stream.
            raise self._failure
        received = self._received[name]
        missing = {EVERYTHING} if EVERYTHING in paths else set(paths) - received
        if not self._client.options.files_on_request or EVERYTHING in received or not missing:
            return
        kept = await self._kept_files(name)
        question = BuildQuestion(kind=BuildQuestion.KIND_FILES, name=name, paths=sorted(missing))
        question.kept = b"".join(kept.fingerprints) if kept else b""
        await self._client.messages.put(BuildImageMessage(question=question))
        try:
            after = await self._receive(name)
            while kept and after is not None and after.HasField("unchanged"):
                await self._retry_if_disk_full(partial(in_thread, self._restore, name, after.unchanged))
                after = await anext(self._client.requests, None)
        except OSError as error:
            self._failure = error
            raise
        if after is None or not after.HasField("answer"):
            raise FailedPrecondition("the client stopped sending the build context")
        received.update(missing)
        if kept:
            await in_thread(kept.keep, self.directories[name])

    async def close(self) -> None:
        """Release the cached context files for the next build, after removing the ones that this build did not use."""
        async with self._in_use:
            for kept in self._kept.values():
                with suppress(OSError):
                    await in_thread(kept.remove_unused)

    async def _kept_files(self, name: str) -> KeptFiles | None:
        """Open a context's cached files. They live in a cache mount, so they are measured and pruned like one."""
        options = self._client.options
        if options.context_key and name not in self._kept:
            key = key_of("context", _THIS_PROCESS, options.confined_to, options.context_key, name)
            # If the disk is full, the build caches no files.
            with suppress(OSError):
                directory = await self._in_use.enter_async_context(self._cache.use(key, "private"))
                self._kept[name] = await in_thread(KeptFiles, directory)
        return self._kept.get(name)

    def _restore(self, name: str, unchanged: BuildImageRequest.UnchangedFiles) -> None:
        try:
            self._sizes[name] += self._kept[name].restore(unchanged.files, self.directories[name])
        except (OSError, ValueError, OverflowError) as error:
            if isinstance(error, OSError) and error.errno in FULL:
                raise
            raise InvalidArgument(f"an unchanged file of the context cannot be restored ({error})") from None
        if self._sizes[name] > self._largest:
            raise _too_large(self._largest)

    async def _add(self, name: str) -> None:
        if name in self.directories:
            raise InvalidArgument.of("build context", name, "it is sent twice")
        self.directories[name] = directory = self._place / f"context-{len(self.directories)}"
        await self._retry_if_disk_full(partial(in_thread, directory.mkdir))
        await in_thread(directory.chmod, 0o755)

    async def _receive(self, name: str) -> BuildImageRequest | None:
        """Unpack one tar into the context's directory, and return the request that follows it."""
        size = 0
        async with temporary_file(self._place) as file:
            while (request := await anext(self._client.requests, None)) is not None and request.HasField("data"):
                self._sizes[name] += len(request.data)
                if self._sizes[name] > self._largest:
                    raise _too_large(self._largest)
                await self._retry_if_disk_full(partial(in_thread, _write, file, size, request.data))
                size += len(request.data)
            await self._retry_if_disk_full(partial(in_thread, _unpack, file, self.directories[name], self._largest))
        return request


async def fetch(address: str, place: Path, client: Client) -> Path:
    """Fetch a context from a Git repository, an archive or a single file into the new directory `place`.

    Raises ValueError, OSError.
    """
    fetched, unpacked = place / "fetched", place / "unpacked"
    for directory in (fetched, unpacked):
        await in_thread(directory.mkdir, parents=True)
        await in_thread(directory.chmod, 0o755)
    if remote.is_git(address):
        return await remote.clone(address, fetched, "", client)
    path = fetched / await remote.download(address, fetched, "", client)
    with path.open("rb") as file:
        if not await to_the_end(asyncio.to_thread(archives.is_archive, file)):
            await in_thread(path.rename, fetched / "context")
            return fetched
        await to_the_end(asyncio.to_thread(archives.extract, file, unpacked, None, LARGEST_CONTEXT))
    return unpacked


def _too_large(largest: int) -> InvalidArgument:
    return InvalidArgument(f"the context is too large: at most {largest} bytes are taken (see .dockerignore)")


def _write(file: BinaryIO, offset: int, data: bytes) -> None:
    write_at(file.fileno(), data, offset)


def _unpack(file: BinaryIO, directory: Path, largest: int) -> None:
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
    """Return the Dockerfile's text. If it is in the context, also delete the files that its .dockerignore excludes.

    Clients send the Dockerfile and .dockerignore even if they are excluded. Blocks. Raises InvalidArgument, OSError.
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
            _delete(context, Ignored(ignoring.split("\n")))
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
    return text


def _read(context: Path, name: str) -> str | None:
    path = resolve(context, name)
    if not path_checks.is_file(path):
        return None
    with path.open("rb") as file:
        return _text(name, file.read(LARGEST + 1))


def _text(name: str, data: bytes) -> str:
    if len(data) > LARGEST:
        raise InvalidArgument(f"{name} is too large: at most {LARGEST} bytes are allowed")
    try:
        return decoded(data, "surrogateescape")
    except UnicodeDecodeError:
        raise InvalidArgument(f"{name}: {NOT_TEXT}") from None


def _delete(context: Path, ignored: Ignored) -> None:
    # An excluded directory is kept if a `!` pattern re-includes something in it.
    doubtful = []
    waiting = os.listdir(context)
    while waiting:
        name = waiting.pop()
        path = context / name
        if path_checks.is_symlink(path) or not path_checks.is_dir(path):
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
