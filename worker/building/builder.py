"""Builds an image: unpacks the context, passes the base images to buildah, and the result to the image store.

Only the image store talks to registries, so mirrors, certificates and credentials are the same as for tasks. buildah
(buildah-build(1)) gets the base images as archives; cache.py manages its cache. It runs instructions on the node's
network, chrooted into the image.
"""

import asyncio
import hashlib
import io
import json
import re
import secrets
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from dataclasses import dataclass
from pathlib import Path

from flota.base.background import cancel, to_the_end
from flota.rpc.errors import FailedPrecondition, InvalidArgument, Unsupported
from flota.specs.syntax.dockerfile import LARGEST, images_in
from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import BuildImageMessage, BuildImageRequest, Image
from flota.worker import private_directories
from flota.worker.building import history
from flota.worker.building.cache import NAME, Cache
from flota.worker.building.process import Commands, Groups
from flota.worker.images.compression import plain
from flota.worker.images.errors import ImageNotFound, as_api_errors
from flota.worker.images.importing import name_of
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.store import ImageStore

# Most bytes of a context, both compressed and decompressed.
LARGEST_CONTEXT = 8 << 30
_CHUNK = 1 << 20
_DEFAULT_FILE = "Dockerfile"
# As in BuildKit.
_NAME, _LARGEST_SECRET = re.compile(r"[A-Za-z0-9._-]{1,200}"), 500 << 10
_MISSING = "buildah is not installed on this node: apt-get install buildah"


@dataclass(frozen=True)
class BuildSpec:
    """A build request, validated before any data is received."""

    options: BuildImageRequest.Options
    names: tuple[ImageReference, ...]

    @classmethod
    def of(cls, options: BuildImageRequest.Options) -> "BuildSpec":
        """Raises InvalidArgument, Unsupported."""
        here = MachinePlatform.here()
        if options.platform:
            asked = MachinePlatform.parse(options.platform)
            if (asked.os, asked.architecture) != (here.os, here.architecture):
                raise Unsupported(f"invalid platform {options.platform!r}: this node builds for {here}")
        for kind, names in (("secret", options.secrets), ("ssh", options.ssh_agents)):
            for name in names:
                if not _NAME.fullmatch(name):
                    raise InvalidArgument.of(kind, name, "letters, digits, '.', '_' and '-' are allowed")
        for name, content in options.secrets.items():
            if len(content) > _LARGEST_SECRET:
                raise InvalidArgument(f"secret {name} has {len(content)} bytes: at most {_LARGEST_SECRET} are allowed")
        return cls(options, tuple(dict.fromkeys(name_of(reference) for reference in options.references)))


class Builder:
    """Runs the builds of this node, each in its own directory below `directory`."""

    def __init__(
        self, directory: Path, images: ImageStore, groups: Groups, largest: int = LARGEST_CONTEXT, high: int = 0
    ) -> None:
        """`high`: see Cache."""
        self._directory = directory
        self._images = images
        self._groups = groups
        self._largest = largest
        self._threads = ThreadPoolExecutor(2, "building")
        self.cache = Cache(directory / NAME, self._threads, high)
        self._collecting: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Clean up after builds of an earlier worker. Raises OSError."""
        private_directories.directory(self._directory)
        for place in list(self._directory.iterdir()):
            if place.name != NAME:
                await self._groups.kill_group(place.name)
                await self._remove(place)
        self._collecting = asyncio.create_task(self.cache.collect_always(), name="collect the cache of builds")

    async def stop(self) -> None:
        """Call after the last build has ended."""
        if self._collecting is not None:
            await cancel(self._collecting)
        self._threads.shutdown()

    async def build(self, spec: BuildSpec, data: AsyncIterator[bytes]) -> AsyncGenerator[BuildImageMessage, None]:
        """Yields the build's output, then the image. Closing the generator ends the build.

        Raises Unsupported (no buildah), InvalidArgument, FailedPrecondition (an instruction fails), and what
        ImageStore.provide does.
        """
        if shutil.which("buildah") is None:
            raise Unsupported(_MISSING)
        place = self._directory / f"build-{secrets.token_hex(6)}"
        try:
            with as_api_errors():
                place.mkdir(mode=0o700)
                one = _Build(place, self.cache, self._images, self._groups, self._threads, spec)
                await one.receive(data, self._largest)
                async with self.cache.in_use(one.clean):
                    async with aclosing(one.output()) as output:
                        async for part in output:
                            yield BuildImageMessage(output=part)
                    image = await one.result()
            yield BuildImageMessage(image=image)
        finally:
            await to_the_end(self._remove(place))

    async def _remove(self, place: Path) -> None:
        await asyncio.get_running_loop().run_in_executor(
            self._threads, lambda: shutil.rmtree(place, ignore_errors=True)
        )


class _Build:
    def __init__(
        self,
        place: Path,
        cache: Cache,
        images: ImageStore,
        groups: Groups,
        threads: ThreadPoolExecutor,
        spec: BuildSpec,
    ) -> None:
        self._place = place
        self._context = place / "context"
        self._images = images
        self._threads = threads
        self._options = spec.options
        self._names = spec.names
        self._policy = place / "policy.json"
        self._empty_file = place / "nothing"
        registries, storage = place / "registries.conf", place / "storage.conf"
        self._files = {
            # buildah only gets our own archives; the machine's registries.conf(5) is for the image store.
            self._policy: json.dumps({"default": [{"type": "insecureAcceptAnything"}]}),
            registries: "",
            self._empty_file: "",
            storage: f'[storage]\ndriver = "overlay"\ngraphroot = "{cache.storage}"\nrunroot = "{place}/run"\n',
        }
        environment = {
            "HOME": str(place),
            "TMPDIR": str(place / "tmp"),
            "CONTAINERS_STORAGE_CONF": str(storage),
            "CONTAINERS_REGISTRIES_CONF": str(registries),
        }
        self._commands = Commands(groups, place.name, place, environment)

    async def receive(self, data: AsyncIterator[bytes], largest: int) -> None:
        """Receive and unpack the context. Raises InvalidArgument, Damaged, OSError."""
        loop = asyncio.get_running_loop()
        packed, tar = self._place / "context.packed", self._place / "context.tar"
        with packed.open("wb", buffering=0) as file:
            size = 0
            async for part in data:
                size += len(part)
                _check_size(size, largest)
                await loop.run_in_executor(self._threads, _write, file, part)
        await loop.run_in_executor(self._threads, _unpack, packed, tar, largest)
        for directory in (self._context, self._place / "tmp"):
            directory.mkdir()
        for path, text in self._files.items():
            path.write_text(text)
        try:
            await self._commands.run(
                "tar", "--extract", "--no-same-owner", f"--file={tar}", f"--directory={self._context}"
            )
        except FailedPrecondition as error:
            raise InvalidArgument(f"the context is no tar archive that can be unpacked ({error})") from None
        tar.unlink()

    async def clean(self) -> None:
        """Remove containers of interrupted builds."""
        await self._commands.run("buildah", "rm", "--all")

    async def output(self) -> AsyncGenerator[bytes, None]:
        """Run the build; yields its output."""
        options = self._options
        file = self._dockerfile()
        command = [f"--file={file}", f"--iidfile={self._place}/id", "--isolation=chroot", "--pull=never"]
        command += ["--format=docker", "--identity-label=false", f"--signature-policy={self._policy}"]
        command += ["--layers", "--force-rm", *(["--no-cache"] if options.no_cache else ())]
        command += [f"--secret=id={name},src={file}" for name, file in self._secrets()]
        command += [f"--ssh={name}={socket}" for name, socket in options.ssh_agents.items()]
        command += [f"--build-arg={name}={value}" for name, value in options.arguments.items()]
        command += [f"--label={name}={value}" for name, value in options.labels.items()]
        command += [f"--add-host={host}" for host in options.hosts]
        command += [f"--ulimit={limit}" for limit in options.ulimits]
        if options.HasField("dockerfile_text"):
            command.append(f"--ignorefile={self._empty_file}")
        if options.target:
            command.append(f"--target={options.target}")
        here = MachinePlatform.here()
        arguments = {f"{whose}{what}": value for whose in ("BUILD", "TARGET") for what, value in _platform(here)}
        with file.open(encoding="utf-8", errors="replace") as opened:
            text = opened.read(LARGEST)
        self._base_ids = await self._buildah_images()
        given: dict[str, str] = {}
        for word, name in images_in(text, arguments | dict(options.arguments), options.target).items():
            if name not in given:
                given[name] = await self._provide_base(name)
            command.append(f"--build-context={word}=docker-image://{given[name]}")
        async with aclosing(self._commands.output("buildah", "build", *command, str(self._context))) as output:
            async for part in output:
                yield part

    async def result(self) -> Image:
        """Store the built image under its names."""
        archive = self._place / "result.tar"
        target = f"docker-archive:{archive}" + (f":{self._names[0]}" if self._names else "")
        built = (self._place / "id").read_text().strip()
        with suppress(ImageNotFound):
            # Everything came from the cache.
            here = (await self._images.find(built)).id
            for name in self._names:
                await self._images.tag(here, str(name))
            return self._images.describe(here)
        await self._commands.run(
            "buildah", "push", "--quiet", f"--signature-policy={self._policy}", built.removeprefix("sha256:"), target
        )
        (image,) = await self._images.load(self._parts(archive))
        for name in self._names[1:]:
            await self._images.tag(image.id, str(name))
        return self._images.describe(image.id)

    def _dockerfile(self) -> Path:
        if self._options.HasField("dockerfile_text"):
            file = self._place / _DEFAULT_FILE
            file.write_bytes(self._options.dockerfile_text)
            return file
        asked = self._options.dockerfile or _DEFAULT_FILE
        file = (self._context / asked).resolve()
        if not file.is_relative_to(self._context.resolve()):
            raise InvalidArgument.of("dockerfile", asked, "a file within the context is needed")
        if not file.is_file():
            raise InvalidArgument.of("dockerfile", asked, "there is no such file in the context")
        return file

    async def _provide_base(self, name: str) -> str:
        """Make a base image available to buildah; its name there."""
        try:
            reference = ImageReference.parse(name).tagged()
        except ValueError as error:
            raise InvalidArgument.of("FROM", name, str(error)) from None

        async def credentials() -> str:
            return self._options.registry_auths.get(reference.host, "")

        if self._options.pull and not reference.digest:
            image = await self._images.pull(name, await credentials())
        else:
            image = await self._images.provide(name, credentials)
        known = self._images.inspect(image.id).configuration
        configuration = history.complete(known)
        id = hashlib.sha256(configuration).hexdigest()
        if id not in self._base_ids:
            await self._import_base(image.id, configuration if configuration != known else None)
        if reference.digest or reference.familiar not in image.references:
            return id
        # The build's output shows the full name as its base image. buildah cannot tag with a digest.
        await self._commands.run("buildah", "tag", id, str(reference))
        return str(reference)

    async def _import_base(self, image_id: str, configuration: bytes | None) -> None:
        """Import an image into buildah, with a different `configuration` unless that is None."""
        archive = self._place / "given.tar"
        loop = asyncio.get_running_loop()
        with archive.open("wb", buffering=0) as file:
            async for part in self._images.save([image_id]):
                await loop.run_in_executor(self._threads, _write, file, part)
        if configuration is not None:
            await loop.run_in_executor(self._threads, history.replace, archive, configuration)
        await self._commands.run(
            "buildah", "pull", "--quiet", f"--signature-policy={self._policy}", f"docker-archive:{archive}"
        )
        archive.unlink()

    async def _buildah_images(self) -> set[str]:
        """The ids of the images in buildah's storage."""
        said = b""
        async with aclosing(self._commands.output("buildah", "images", "--quiet", "--no-trunc")) as output:
            async for part in output:
                said += part
        return {line.strip().removeprefix("sha256:") for line in said.decode(errors="replace").splitlines()}

    def _secrets(self) -> Iterator[tuple[str, Path]]:
        for number, (name, content) in enumerate(self._options.secrets.items()):
            file = self._place / f"secret-{number}"
            file.write_bytes(content)
            yield name, file

    async def _parts(self, path: Path) -> AsyncIterator[bytes]:
        loop = asyncio.get_running_loop()
        with path.open("rb", buffering=0) as file:
            while part := await loop.run_in_executor(self._threads, file.read, _CHUNK):
                yield part


def _platform(here: MachinePlatform) -> list[tuple[str, str]]:
    return [("PLATFORM", str(here)), ("OS", here.os), ("ARCH", here.architecture), ("VARIANT", here.variant)]


def _check_size(size: int, largest: int) -> None:
    if size > largest:
        raise InvalidArgument(f"the context is too large: at most {largest} bytes are taken (see .dockerignore)")


def _write(file: io.FileIO, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]


def _unpack(packed: Path, tar: Path, largest: int) -> None:
    """Decompress a file and delete it."""
    size = 0
    with packed.open("rb") as source, tar.open("wb") as target:
        reading = plain(source)
        while part := reading.read(_CHUNK):
            size += len(part)
            _check_size(size, largest)
            target.write(part)
    packed.unlink()
