"""Fetches a build's inputs over the client's session: files, secrets and registry credentials."""

import posixpath
import stat
import tarfile
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import quote_plus

import grpc
import grpc.aio

from flota.docker_api.buildkit.messages_pb2 import (
    Credentials,
    CredentialsRequest,
    Data,
    File,
    Name,
    Packet,
)
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.dockerfile.context_paths import EVERYTHING
from flota.specs.images.registry_logins import HUB, HUB_SERVER, encoded, registry_host
from flota.specs.syntax.text_files import decoded

_MAX_FILES = 2_000_000
# Read-ahead limit: the bytes of file content that may be requested but not yet received.
_AHEAD = 4 << 20
_CHUNK = 256 << 10
# Go's io/fs.FileMode.
_DIRECTORY, _LINK, _DEVICE, _PIPE, _SOCKET, _CHARACTERS, _IRREGULAR = (1 << bit for bit in (31, 27, 26, 25, 24, 21, 19))
_NO_CONTENT = _DIRECTORY | _LINK | _DEVICE | _PIPE | _SOCKET | _CHARACTERS | _IRREGULAR
_SPECIAL = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}
_LINKS = 40


class Directory:
    """A directory that the client shares under a name."""

    def __init__(self, channel: grpc.aio.Channel, name: str) -> None:
        self._channel = channel
        self._name = name

    async def read(self, paths: Sequence[str], largest: int) -> dict[str, bytes]:
        """Return the content of each path that is a file, or a symlink to a file in the directory.

        Raises InvalidArgument, FailedPrecondition.
        """
        found: dict[str, bytes] = {}
        links: dict[str, str] = {}
        async with _Transfer(self._channel, self._name, {"followpaths": paths}) as transfer:
            for file in transfer.files:
                if file.size > largest and _is_regular(file):
                    raise InvalidArgument(f"{file.path} has {file.size} bytes: at most {largest} are allowed")
            async for file, part in transfer.contents():
                if file.mode & _LINK:
                    target = posixpath.join("/", posixpath.dirname(file.path), file.target)
                    links[file.path] = posixpath.normpath(target).lstrip("/")
                elif not file.mode & _NO_CONTENT:
                    found[file.path] = found.get(file.path, b"") + part
        for path in paths:
            place = path
            for _ in range(_LINKS):
                place = links.get(place, place)
            if place in found:
                found[path] = found[place]
        return {path: found[path] for path in paths if path in found}

    async def tar(self, excluded: Sequence[str], paths: Sequence[str] = (EVERYTHING,)) -> AsyncIterator[bytes]:
        """Yield a tar of `paths`, without the `excluded` patterns of .dockerignore. Raises FailedPrecondition."""
        choice = {"exclude-patterns": excluded, "followpaths": () if EVERYTHING in paths else paths}
        async with _Transfer(self._channel, self._name, choice) as transfer:
            current, gone = None, 0
            parts = bytearray()
            async for file, part in transfer.contents():
                if file is not current:
                    parts += bytes(-gone % tarfile.BLOCKSIZE)
                    parts += _entry(file)
                    current, gone = file, 0
                parts += part
                gone += len(part)
                if len(parts) >= _CHUNK:
                    yield bytes(parts)
                    parts.clear()
            yield bytes(parts) + bytes(-gone % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)


def patterns_of(ignoring: bytes) -> list[str]:
    """The patterns in a .dockerignore, relative to the context."""
    found = []
    for line in decoded(ignoring, "replace").split("\n"):
        text = line.strip()
        if not text or line.startswith("#"):
            continue
        pattern = text.removeprefix("!").strip()
        if pattern:
            pattern = posixpath.normpath(pattern).lstrip("/") or "/"
        found.append("!" * text.startswith("!") + pattern)
    return found


async def upload(channel: grpc.aio.Channel, path: str) -> AsyncIterator[bytes]:
    """Yield the build context that the client reads from its standard input. Raises AioRpcError."""
    pull: Any = channel.stream_stream(
        "/moby.upload.v1.Upload/Pull", request_serializer=Data.SerializeToString, response_deserializer=Data.FromString
    )
    async for part in pull(metadata=(("urlpath", path), ("urlhost", "buildkit-session"))):
        yield part.data


async def secrets(channel: grpc.aio.Channel, names: Iterable[str]) -> dict[str, bytes]:
    """Fetch the named secrets, omitting any that the client does not have. Raises AioRpcError."""
    ask: Any = channel.unary_unary(
        "/moby.buildkit.secrets.v1.Secrets/GetSecret",
        request_serializer=Name.SerializeToString,
        response_deserializer=Data.FromString,
    )
    found = {}
    for name in names:
        try:
            found[name] = (await ask(Name(name=name))).data
        except grpc.aio.AioRpcError as error:
            if error.code() not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.UNIMPLEMENTED):
                raise
    return found


async def credentials(channel: grpc.aio.Channel, registries: Iterable[str]) -> dict[str, str]:
    """Return the client's credentials by registry, in X-Registry-Auth format. Raises AioRpcError."""
    ask: Any = channel.unary_unary(
        "/moby.filesync.v1.Auth/Credentials",
        request_serializer=CredentialsRequest.SerializeToString,
        response_deserializer=Credentials.FromString,
    )
    found = {}
    for registry in registries:
        try:
            # BuildKit asks for Docker Hub's credentials with the name of its server.
            given = await ask(CredentialsRequest(host=HUB_SERVER if registry_host(registry) == HUB else registry))
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.UNIMPLEMENTED:
                raise
            return {}
        if given.secret:
            entry = (
                {"username": given.name, "password": given.secret} if given.name else {"identitytoken": given.secret}
            )
            found[registry] = encoded(entry)
    return found


class _Transfer:
    """One transfer of files: the client lists them all, then sends the contents that are requested."""

    def __init__(self, channel: grpc.aio.Channel, name: str, choice: Mapping[str, Sequence[str]]) -> None:
        begin: Any = channel.stream_stream(
            "/moby.filesync.v1.FileSync/DiffCopy",
            request_serializer=Packet.SerializeToString,
            response_deserializer=Packet.FromString,
        )
        self._call = begin(metadata=_metadata({"dir-name": [name], **choice}))
        self.files: list[File] = []
        # Both maps are keyed by a requested file's index. `_left` holds the number of bytes still expected. `_parts`
        # holds the received chunks; b"" marks the end.
        self._left: dict[int, int] = {}
        self._parts: dict[int, deque[bytes]] = defaultdict(deque)

    async def __aenter__(self) -> _Transfer:
        try:
            while (packet := await self._read()).HasField("file"):
                self.files.append(packet.file)
                if len(self.files) > _MAX_FILES:
                    raise InvalidArgument(f"the context has more than {_MAX_FILES} files (see .dockerignore)")
        except BaseException:
            self._call.cancel()
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        self._call.cancel()

    async def contents(self) -> AsyncIterator[tuple[File, bytes]]:
        """Yield each file in order with the chunks of its content. A file has at least one chunk, possibly empty."""
        waiting = deque(number for number, file in enumerate(self.files) if _is_regular(file))
        requested = 0
        for number, file in enumerate(self.files):
            yield file, b""
            if not _is_regular(file):
                continue
            while waiting and (not requested or requested + self.files[waiting[0]].size <= _AHEAD):
                requested += await self._request(waiting.popleft())
            while part := await self._part(number):
                yield file, part
            if self._left.pop(number):
                raise FailedPrecondition(f"{file.path} became shorter while it was sent")
            requested -= file.size
            del self._parts[number]
        await self._call.write(Packet(type=Packet.TYPE_END))
        while (await self._read()).type != Packet.TYPE_END:
            pass
        await self._call.done_writing()

    async def _request(self, number: int) -> int:
        self._left[number] = self.files[number].size
        await self._call.write(Packet(type=Packet.TYPE_REQUEST, id=number))
        return self.files[number].size

    async def _part(self, number: int) -> bytes:
        parts = self._parts[number]
        while not parts:
            packet = await self._read()
            if packet.type != Packet.TYPE_DATA or packet.id not in self._left:
                raise FailedPrecondition("the client sends what was not requested")
            # Truncate to the listed size: a file may grow during the transfer.
            data = packet.data[: self._left[packet.id]]
            self._left[packet.id] -= len(data)
            if data or not packet.data:
                self._parts[packet.id].append(data)
        return parts.popleft()

    async def _read(self) -> Packet:
        packet = await self._call.read()
        if packet is grpc.aio.EOF:
            raise FailedPrecondition(
                f"the client stopped sending files: {await self._call.details() or 'no reason given'}"
            )
        if packet.type == Packet.TYPE_ERROR:
            raise FailedPrecondition(f"the client cannot send its files: {packet.data.decode(errors='replace')}")
        assert isinstance(packet, Packet)
        return packet


def _is_regular(file: File) -> bool:
    """Whether the file has content to transfer. A hard link to an earlier file has none."""
    return not file.mode & _NO_CONTENT and not file.target


def _metadata(values: Mapping[str, Sequence[str]]) -> tuple[tuple[str, str], ...]:
    """Encode values as gRPC metadata. Non-ASCII values are URL-encoded, as the client expects."""
    found = []
    for key, texts in values.items():
        if all(text.isascii() for text in texts):
            found += [(key, text) for text in texts]
        else:
            found += [(key, quote_plus(text)) for text in texts] + [(f"{key}-encoded", "1")]
    return tuple(found)


def _entry(file: File) -> bytes:
    """Return the file's tar header, or b"" for a file type that an image cannot contain."""
    entry = tarfile.TarInfo(file.path)
    entry.mode = file.mode & 0o777
    for bit, meaning in _SPECIAL.items():
        entry.mode |= meaning if file.mode & bit else 0
    entry.mtime = file.modified // 1_000_000_000
    if file.mode & _DIRECTORY:
        entry.type = tarfile.DIRTYPE
    elif file.mode & _LINK:
        entry.type, entry.linkname = tarfile.SYMTYPE, file.target
    elif file.mode & _PIPE:
        entry.type = tarfile.FIFOTYPE
    elif file.mode & _NO_CONTENT:
        return b""
    elif file.target:
        entry.type, entry.linkname = tarfile.LNKTYPE, file.target.lstrip("/")
    else:
        entry.size = file.size
        # The only extended attribute that gets into an image.
        if capability := file.xattrs.get("security.capability"):
            entry.pax_headers = {"SCHILY.xattr.security.capability": capability.decode("utf-8", "surrogateescape")}
    return entry.tobuf(tarfile.PAX_FORMAT)
