"""Builds a commit's images on the leader's node, unless an earlier commit had the same inputs."""

import hashlib
import os
from dataclasses import replace
from pathlib import Path

from flota.checkout.fetching import Checkout
from flota.checkout.output import BuildOutput
from flota.client.build_context import tar_of
from flota.client.building import build, is_address, options_of
from flota.client.session import Session
from flota.stacks.errors import ComposeError
from flota.stacks.model import Stack
from flota.stacks.translation.builds import Build
from flota.stacks.translation.names import IMAGE
from flota.v1.following_pb2 import ReadCommitRequest
from flota.v1.platforms import normal_architecture

# No registry has this name (RFC 2606). With the names in its files a repository could replace other stacks' images.
_HOST = "built.invalid"


async def build_all(
    stack: Stack, checkout: Checkout, request: ReadCommitRequest, output: BuildOutput
) -> dict[str, str]:
    """Give the services their images; returns those by the digests of their inputs. Raises what `build` does."""
    built: dict[str, str] = {}
    if stack.builds:
        _forget_times(checkout.top)
    session = Session(f"unix://{request.socket}")
    for one in stack.builds:
        _check(one, checkout, request.is_admin)
        key = _digest(one, checkout.top)
        image = built[key] = request.built.get(key) or await _build(session, stack.name, one, request.is_admin, output)
        for spec in stack.services:
            if spec.annotations.labels[IMAGE] == one.names[0]:
                spec.task.container.image = spec.annotations.labels[IMAGE] = image
                del spec.task.placement.platforms[:]
                spec.task.placement.platforms.add(os="linux", architecture=normal_architecture(os.uname().machine))
    return built


async def _build(session: Session, stack: str, one: Build, is_admin: bool, output: BuildOutput) -> str:
    name = f"{_HOST}/{hashlib.sha256(stack.encode()).hexdigest()[:8]}/{_as_name(one.service)}:latest"
    options, text = options_of(replace(one, names=(name,))), one.inline.encode() if one.inline else None
    options.confined_to = "" if is_admin else stack
    output.hide(*one.secrets.values())
    image_id = await build(session, Path(one.context), _dockerfile(one), options, text=text, on_output=output.add)
    output.clear()
    return f"{name}@{image_id}"


def _as_name(service: str) -> str:
    words = "".join(each if each.isascii() and each.isalnum() else " " for each in service.lower()).split()
    return "-".join(words) or "service"


def _dockerfile(one: Build) -> Path:
    return Path(one.context, one.dockerfile or "Dockerfile")


def _folders(one: Build) -> list[Path]:
    return [Path(one.context), *(Path(value) for _, value in sorted(one.contexts.items()) if not is_address(value))]


def _check(one: Build, checkout: Checkout, is_admin: bool) -> None:
    """Links inside a context are sent as links; these are the paths that are opened."""
    folders, dockerfile = _folders(one), _dockerfile(one)
    for path in (
        *folders,
        dockerfile,
        Path(one.context, f"{os.path.relpath(dockerfile, one.context)}.dockerignore"),
        *(each / ".dockerignore" for each in folders),
    ):
        try:
            checkout.inside(path)
        except (ValueError, OSError) as error:
            raise ComposeError(f"service {one.service} is built from {path}: {error}") from None
    for folder in folders:
        if within := [each for each in checkout.submodules if each.is_relative_to(folder.resolve())]:
            raise ComposeError(f"service {one.service} is built with {within[0]}: submodules are not fetched")
    if one.ssh_agents:
        # The repository could name any socket of the leader's node.
        raise ComposeError(f"service {one.service}: a build from a repository has no ssh: leave it out")
    if one.network == "host" and not is_admin:
        raise ComposeError(f"service {one.service}: a build in the node's network needs the role admin")


def _forget_times(top: Path) -> None:
    """git keeps no times: without this each checkout would differ."""
    for folder, folders, files in os.walk(top):
        for name in (".", *folders, *files):
            os.utime(os.path.join(folder, name), (0, 0), follow_symlinks=False)


def _digest(one: Build, top: Path) -> str:
    digest = hashlib.sha256(repr(one).replace(str(top), "").encode(errors="replace"))
    dockerfile = _dockerfile(one)
    if dockerfile.is_file():
        digest.update(dockerfile.read_bytes())
    for index, folder in enumerate(_folders(one)):
        for part in tar_of(folder, "", None if index or one.inline else dockerfile):
            digest.update(part)
    return digest.hexdigest()
