"""Builds one image on the connected node from a local directory, for `image build` and for stacks."""

import asyncio
import hashlib
import os
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import aclosing, suppress
from itertools import batched
from pathlib import Path

from flota.client.errors import ClientError
from flota.client.images.build_context import Unchanged, tar_of
from flota.rpc.uploads import exchange
from flota.specs.dockerfile.parser import LARGEST, DockerfileError, parse
from flota.specs.dockerfile.stages import IMAGE_CONTEXT, NoSuchTarget, Stages, platform_arguments
from flota.specs.images.image_references import ImageReference
from flota.specs.syntax.text_files import decoded
from flota.v1.local_pb2 import BuildImageRequest, BuildQuestion, Image
lazy from flota.base.files import path_checks
lazy from flota.client.images.registry_auth import credentials_for
lazy from flota.client.session import Session
lazy from flota.specs.images.platforms import architecture_in, normal_architecture
lazy from flota.specs.images.registry_logins import registry_host

Options = BuildImageRequest.Options
_UNCHANGED_PER_MESSAGE = 500
_ADDRESS = re.compile(r"[a-z-]+://|git@")


def is_address(context: str) -> bool:
    """Whether a named build context is not a folder of this machine."""
    return bool(_ADDRESS.match(context))


async def build(
    session: Session,
    directory: Path,
    dockerfile: Path | None,
    options: Options,
    *,
    text: bytes | None = None,
    on_output: Callable[[bytes], None] | None = None,
    keep_files: bool = False,
    on_other_node: bool = False,
    check_paths: Callable[[str, Collection[str]], None] | None = None,
    file_time: int | None = None,
) -> Image:
    """Build an image and return it. The build's output goes to `on_output`.

    `text` replaces the Dockerfile. The values of `options.contexts` may be directory paths. An empty value in
    `options.ssh_agents` means the current shell's SSH agent. With `keep_files`, the node caches the files, and the next
    build of this directory sends only changed files. With `on_other_node`, the leader chooses a node for
    `options.platform`. `check_paths` gets a context's name and the paths that the build asks for, and may raise to end
    it. `file_time` replaces the modification times of the contexts' files. Raises ClientError.
    """
    if on_other_node and options.ssh_agents:
        raise ClientError("a build on another node cannot reach an SSH agent of this one")
    if text is None:
        dockerfile = dockerfile or default_dockerfile(directory)
        inside, text = _found(directory, dockerfile)
    else:
        inside, dockerfile = "", None
    for name, agent in list(options.ssh_agents.items()):
        options.ssh_agents[name] = _ssh_agent(session, name, agent)
    for host, auth in _credentials(text, options, session.warn).items():
        options.registry_auths[host] = auth
    local = {name: Path(value) for name, value in options.contexts.items() if not is_address(value)}
    for name, path in local.items():
        if not path_checks.is_dir(path):
            raise ClientError(f"cannot read the build context {name}: {path} is not a directory")
        options.contexts[name] = ""
    options.files_on_request = True
    if keep_files:
        identity = (os.uname().nodename, str(Path.cwd() / directory), inside or str(dockerfile), options.target)
        options.context_key = hashlib.sha256(ascii(identity).encode()).hexdigest()
    options.dockerfile_text = text
    questions: asyncio.Queue[BuildQuestion | None] = asyncio.Queue()

    async def files(context: str, paths: Iterable[str], kept: bytes) -> AsyncIterator[BuildImageRequest]:
        unchanged = Unchanged(kept)
        if context:
            parts = tar_of(local[context], None, paths, unchanged=unchanged, file_time=file_time)
        else:
            parts = tar_of(directory, dockerfile, paths, unchanged=unchanged, file_time=file_time)
        while (part := await asyncio.to_thread(next, parts, None)) is not None:
            yield BuildImageRequest(data=part)
        for some in batched(unchanged.files, _UNCHANGED_PER_MESSAGE):
            yield BuildImageRequest(unchanged=BuildImageRequest.UnchangedFiles(files=some))

    async def requests() -> AsyncIterator[BuildImageRequest]:
        yield BuildImageRequest(options=options)
        while (question := await questions.get()) is not None:
            async for request in files(question.name, question.paths, question.kept):
                yield request
            yield BuildImageRequest(answer=BuildImageRequest.Answer())

    image = Image()
    call = session.disks.BuildImage if on_other_node else session.agent.BuildImage
    try:
        async with aclosing(exchange(call, requests())) as messages:
            async for message in messages:
                if message.HasField("image"):
                    image = message.image
                elif message.HasField("question"):
                    if check_paths is not None:
                        await asyncio.to_thread(check_paths, message.question.name, message.question.paths)
                    questions.put_nowait(message.question)
                elif on_output is not None:
                    on_output(message.output)
    finally:
        questions.put_nowait(None)
    return image


def images_used(dockerfile: bytes, options: Options) -> list[str]:
    """Return the images that a build reads, except images named by ONBUILD instructions of its base images."""
    names = [
        value.removeprefix(IMAGE_CONTEXT) for value in options.contexts.values() if value.startswith(IMAGE_CONTEXT)
    ]
    architecture = architecture_in(options.platform) or normal_architecture(os.uname().machine)
    automatic = platform_arguments("linux", architecture, "")
    # The node reports errors in the file.
    with suppress(DockerfileError, NoSuchTarget):
        file = parse(decoded(dockerfile, "replace"))
        names += Stages(file, options.arguments, automatic, options.target, options.contexts).images()
    return names


def read_dockerfile(directory: Path, path: Path | None) -> bytes:
    """Read the Dockerfile at `path`, or the directory's default one. Raises ClientError."""
    return _found(directory, path or default_dockerfile(directory))[1]


def _ssh_agent(session: Session, name: str, given: str) -> str:
    """Return the absolute path of an SSH agent's socket. Raises ClientError."""
    if session.elsewhere:
        raise ClientError(f"ssh {name}: the node cannot reach an agent of this machine: use docker build --ssh")
    path = os.path.expanduser(given) or os.environ.get("SSH_AUTH_SOCK")
    if not path:
        raise ClientError(f"ssh {name}: SSH_AUTH_SOCK is not set: start ssh-agent, or name its socket, {name}=SOCKET")
    if not path_checks.is_socket(Path(path)):
        raise ClientError(f"ssh {name}: {path} is not the socket of an agent (give a key to one with ssh-add)")
    return os.path.abspath(path)


def default_dockerfile(directory: Path) -> Path:
    """Return the path of the Dockerfile that a directory is built with unless another one is named."""
    usual, lower = directory / "Dockerfile", directory / "dockerfile"
    return lower if not path_checks.exists(usual) and path_checks.exists(lower) else usual


def _found(directory: Path, path: Path) -> tuple[str, bytes]:
    """Return the Dockerfile's path in the context ("" if it is outside or behind a symlink) and its text.

    Raises ClientError.
    """
    if not path_checks.is_dir(directory):
        raise ClientError(f"cannot read {directory}: it is not a directory")
    if not path_checks.is_file(path):
        raise ClientError(f"cannot read {path}: there is no such file (--file names another one)")
    found = os.path.relpath(path.absolute(), directory.absolute())
    is_inside = not found.startswith("../") and path.resolve() == directory.resolve() / found
    try:
        with path.open("rb") as file:
            text = file.read(LARGEST)
    except OSError as error:
        raise ClientError(f"cannot read {path}: {error.strerror}") from None
    if len(text) == LARGEST:
        raise ClientError(f"{path} is too large for a Dockerfile: less than {LARGEST:,} bytes are allowed")
    return found if is_inside else "", text


def _credentials(dockerfile: bytes, options: Options, warn: Callable[[str], None]) -> dict[str, str]:
    """Credentials from `flota login` or `docker login` for the registries of the images that the Dockerfile names."""
    found = {}
    for name in images_used(dockerfile, options):
        # The node refuses invalid names.
        with suppress(ValueError):
            host = registry_host(ImageReference.parse(name).host)
            if host not in found and (auth := credentials_for(name, warn)):
                found[host] = auth
    return found
