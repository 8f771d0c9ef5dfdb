"""Builds a commit's images on the node that the leader chooses, unless an earlier commit had the same inputs."""

import asyncio
import hashlib
import json
import os
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

from flota.base.files import path_checks
from flota.base.wall_time import wall_time
from flota.checkout.fetching import Checkout
from flota.checkout.output import BuildOutput
from flota.client.images.build_context import digest_of, ignore_file, paths_used
from flota.client.images.building import Options, build, default_dockerfile, is_address, read_dockerfile
from flota.client.session import Session
from flota.client.stacks.building import (
    check_architecture,
    dockerfile_of,
    images_read_by,
    references_of,
    run_builds,
    text_of,
    use_images,
)
from flota.client.stacks.shipping import ship, use_shipped
from flota.specs.images.image_ownership import namespace_of
from flota.specs.images.platforms import architecture_in, normal_architecture
from flota.specs.stacks.git_sync import NOT_BUILT
from flota.stacks.build_architectures import Swarm
from flota.stacks.build_order import prerequisites
from flota.stacks.errors import ComposeError
from flota.stacks.model import Stack
from flota.stacks.translation.builds import Build
from flota.stacks.translation.names import IMAGE
from flota.stacks.translation.ordering import in_order
from flota.v1.following_pb2 import ReadCommitRequest

# The name of the variable and build argument that hold the commit id.
COMMIT = "FLOTA_COMMIT"


class ContextDigests:
    """The digests of one commit's build contexts. Methods raise OSError.

    They are stored beside the working tree, so that an unchanged context is not read again.
    """

    def __init__(self, checkout: Checkout) -> None:
        self._checkout, self._file = checkout, checkout.folder / "digests"
        self._earlier: dict[str, str] = json.loads(self._file.read_bytes()) if path_checks.exists(self._file) else {}
        self._used: dict[str, str] = {}

    def digest_of(self, folder: Path, dockerfile: Path | None) -> bytes:
        """Return the result of `build_context.digest_of`. Also raises ClientError."""
        if not (version := self._checkout.version_of(folder)):
            return digest_of(folder, dockerfile)
        # The ignore file may be outside the folder.
        rules = ignore_file(folder, dockerfile)
        key = hashlib.sha256(
            repr((version, rules.read_bytes() if path_checks.is_file(rules) else None)).encode()
        ).hexdigest()
        if key not in self._used:
            self._used[key] = self._earlier.get(key) or digest_of(folder, dockerfile).hex()
        return bytes.fromhex(self._used[key])

    def save(self) -> None:
        """Store the digests for the next commit."""
        self._file.write_text(json.dumps(self._used))


async def build_all(
    stack: Stack,
    checkout: Checkout,
    request: ReadCommitRequest,
    output: BuildOutput,
    connect: Callable[[set[str]], Session],
    supplied: Collection[str] = (),
) -> dict[str, str]:
    """Build the images of services and shipped files, and set them in the specs. Return the images, keyed by inputs.

    `connect` gets the base images, and is called only if a build is needed. Raises any error of `run_builds`.
    The builds in `supplied` have an operator's input, and therefore run with the limits of the stack's operator.
    """
    for one in stack.builds:
        _check(one, checkout, request.is_admin and one.service not in supplied)
        output.hide(*one.secrets.values())
    stack.builds = [_with_commit(one, checkout.commit) for one in stack.builds]
    built: dict[str, str] = {}
    swarm = _swarm(request)
    # Include the images of the stack's earlier builds: an image that is not rebuilt may be another build's base.
    named = (image for one in stack.builds for image in images_read_by(one, swarm))
    base_images = references_of([*named, *request.built.values()])
    session = cache(partial(connect, base_images))
    contexts = ContextDigests(checkout)

    async def run(one: Build, options: Options) -> str:
        key = await asyncio.to_thread(_digest, one, options, checkout.top, contexts.digest_of)
        known = None if one.pull and request.pulls else request.built.get(key)
        if request.is_for_plan:
            return known or f"{_image_name(stack.name, one)}@{NOT_BUILT}"
        is_supplied = one.service in supplied
        options.confined_to = "" if request.is_admin and not is_supplied else stack.name
        options.image_stacks.extend([stack.name] if is_supplied else request.image_stacks)
        options.shared_images.update(request.shared_images)
        built[key] = known or await _build(session(), stack.name, one, options, checkout, output)
        return built[key]

    warnings = use_images(stack, await run_builds(stack, run, swarm), swarm)
    for files in stack.shipments:
        known = request.built.get(files.image) or (f"{files.image}@{NOT_BUILT}" if request.is_for_plan else "")
        built[files.image] = known or await ship(session(), stack.name, files, checkout.folder)
    use_shipped(stack, built)
    contexts.save()
    for text in warnings:
        stack.warnings.append(output.redacted(text.replace(f"{checkout.top}/", "").encode(errors="replace")))
    for spec in stack.services:
        if stack.build_of(spec) is not None:
            spec.annotations.labels[IMAGE] = spec.task.container.image
            if not swarm.nodes:
                del spec.task.placement.platforms[:]
                spec.task.placement.platforms.add(os="linux", architecture=swarm.own)
    return built


def supplied_builds(stack: Stack, accepted: Stack | None, checkout: Checkout, request: ReadCommitRequest) -> set[str]:
    """Return the builds that differ from those of `accepted` in more than their secrets, and those that use them."""
    earlier = [replace(one, secrets={}) for one in accepted.builds] if accepted is not None else []
    changed = {one.service for one in stack.builds if replace(one, secrets={}) not in earlier}
    for one in stack.builds:
        _check(one, checkout, request.is_admin)
    needs = prerequisites(stack.builds, {one.service: images_read_by(one, _swarm(request)) for one in stack.builds})
    return {service for service in needs if not changed.isdisjoint(in_order([service], needs))}


def _swarm(request: ReadCommitRequest) -> Swarm:
    return Swarm(normal_architecture(os.uname().machine), request.nodes, request.placements)


def _with_commit(one: Build, commit: str) -> Build:
    """Add the commit id as a build argument only if the Dockerfile uses it: it forces a rebuild for every commit."""
    text = text_of(one) or read_dockerfile(Path(one.context), dockerfile_of(one))
    return replace(one, arguments={COMMIT: commit, **one.arguments}) if COMMIT.encode() in text else one


async def _build(
    session: Session, stack: str, one: Build, options: Options, checkout: Checkout, output: BuildOutput
) -> str:
    name = _image_name(stack, one)
    options.references[:] = [name]
    # The folder cannot be the key, because it differs for each new working tree.
    options.context_key = f"git {stack} {one.service}"
    own, check = BuildOutput(), partial(_check_fetched, one, checkout)
    try:
        image = await build(
            session,
            Path(one.context),
            _dockerfile(one),
            options,
            text=text_of(one),
            on_output=own.add,
            check_paths=check,
            # Give changed files the current time. A commit may replace a file with one that has an older mtime, for
            # example by changing a COPY source. `make` would then not rebuild, and a web server would keep its ETag.
            file_time=int(wall_time()),
        )
        check_architecture(image, options)
    except Exception:
        output.take(own)
        raise
    return f"{name}@{image.id}"


def _image_name(stack: str, one: Build) -> str:
    return f"{namespace_of(stack)}{_as_name(one.service)}:latest"


def _as_name(service: str) -> str:
    words = "".join(each if each.isascii() and each.isalnum() else " " for each in service.lower()).split()
    return "-".join(words) or "service"


def _dockerfile(one: Build) -> Path:
    return dockerfile_of(one) or default_dockerfile(Path(one.context))


def _folders(one: Build) -> list[Path]:
    return [Path(one.context), *(Path(value) for _, value in sorted(one.contexts.items()) if not is_address(value))]


def _check(one: Build, checkout: Checkout, is_admin: bool) -> None:
    """Refuse a build that reads outside the checkout or needs SSH or a forbidden network.

    Only the paths that are opened are checked: symlinks inside a context are sent as symlinks.
    """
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
    if one.ssh_agents:
        # The repository could name any socket of the node.
        raise ComposeError(f"service {one.service}: a build from a repository has no ssh: leave it out")
    if one.network == "host" and not is_admin:
        raise ComposeError(f"service {one.service}: a build in the node's network needs the role admin")


def _check_fetched(one: Build, checkout: Checkout, context: str, paths: Collection[str]) -> None:
    """Refuse a build that reads a submodule or a Git LFS pointer in `paths` of a context."""
    folder = Path(one.contexts[context] if context else one.context).resolve()
    for path in paths_used(folder, None if context or one.inline else _dockerfile(one), paths, checkout.submodules):
        try:
            checkout.check_complete(path)
        except ValueError as error:
            hint = "if the build does not need it, list it in .dockerignore"
            raise ComposeError(f"service {one.service} cannot be built: {error} ({hint})") from None


def _digest(one: Build, options: Options, top: Path, digest_of: Callable[[Path, Path | None], bytes]) -> str:
    """Hash all inputs of a build, including the images of other builds, but not the files' modification times.

    A changed file gets the time of its build, so it is newer than any output that an earlier build made from it.
    """
    architecture = architecture_in(options.platform) or normal_architecture(os.uname().machine)
    settings = repr((one, architecture, sorted(options.image_ids.items()), sorted(options.contexts.items())))
    digest = hashlib.sha256(settings.replace(str(top), "").encode(errors="replace"))
    dockerfile = _dockerfile(one)
    if path_checks.is_file(dockerfile):
        digest.update(dockerfile.read_bytes())
    for index, folder in enumerate(_folders(one)):
        digest.update(digest_of(folder, None if index or one.inline else dockerfile))
    return digest.hexdigest()
