"""Builds images for `image build` and `stack deploy`, and prints the builder's output."""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from flota.client.images.building import Options, build
from flota.client.stacks.building import check_architecture, dockerfile_of, run_builds, text_of, use_images
from flota.client.stacks.git_contexts import with_checkouts
from flota.client.stacks.inventory import services_of
from flota.specs.images.image_references import ImageReference
from flota.specs.images.platforms import architecture_in, is_mixed, normal_architecture
from flota.stacks.build_architectures import Swarm
from flota.stacks.errors import ComposeError
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.v1.control_pb2 import ListNodesRequest
from flota.v1.local_pb2 import AgentStatusRequest
lazy from flota.specs.messages.diagnostics import diagnostic_of
lazy from flota.stacks.model import Stack
lazy from flota.stacks.translation.builds import Build
lazy from flota.terminal.session import Session
lazy from flota.v1.types_pb2 import Platform


async def build_stack(session: Session, stack: Stack, *, quiet: bool = False) -> None:
    """Build the stack's images and set them in its services. Raises ClientError.

    The connected node builds for its own architecture.
    """
    swarm = await _swarm(session, stack.name)
    with TemporaryDirectory(prefix="flota-contexts-") as scratch:
        stack.builds = with_checkouts(stack.builds, Path(scratch))
        await _build_stack(session, stack, swarm, quiet)


async def _build_stack(session: Session, stack: Stack, swarm: Swarm, quiet: bool) -> None:
    platforms: dict[str, Platform] = {}

    async def run(one: Build, options: Options) -> str:
        architecture = architecture_in(options.platform) if swarm.nodes else ""
        suffix, is_alone = architecture and f" for {architecture}", len(stack.builds) == 1 and not swarm.nodes
        print_output(f"Building {one.names[0]}{suffix}\n".encode())
        output = print_output if is_alone else _PrefixedOutput(one.service + suffix)
        try:
            image = await build(
                session,
                Path(one.context),
                dockerfile_of(one),
                options,
                text=text_of(one),
                on_output=None if quiet else output,
                keep_files=True,
                on_other_node=architecture not in ("", swarm.own),
            )
            check_architecture(image, options)
        except Exception:
            if not is_alone:
                print_output(f"Building {one.names[0]}{suffix} failed\n".encode())
            raise
        reference = f"{ImageReference.parse(one.names[0]).tagged().familiar}@{image.id}"
        platforms[reference] = image.platform
        return reference

    try:
        warnings = use_images(stack, await run_builds(stack, run, swarm), swarm, first=swarm.own)
    except ComposeError as error:
        raise CommandFailed(diagnostic_of(error)) from None
    stack.warnings += warnings
    for warning in warnings:
        echo(f"Warning: {warning}", err=True)
    for spec in stack.services:
        platform = platforms.get(spec.task.container.image)
        if platform is not None and platform.os and not spec.task.placement.platforms:
            spec.task.placement.platforms.append(platform)


async def _swarm(session: Session, stack: str) -> Swarm:
    described = (await session.agent.Status(AgentStatusRequest())).description
    own = normal_architecture(described.platform.architecture)
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    if not is_mixed(nodes):
        return Swarm(own)
    placements = {one.spec.annotations.name: one.spec.task.placement for one in await services_of(session, stack)}
    return Swarm(own, nodes, placements)


def print_output(output: bytes) -> None:
    sys.stdout.buffer.write(output)
    sys.stdout.buffer.flush()


class _PrefixedOutput:
    """Writes whole lines that begin with the service's name, so that parallel builds can be told apart."""

    def __init__(self, service: str) -> None:
        self._prefix = f"{service} | ".encode()
        self._incomplete = b""

    def __call__(self, data: bytes) -> None:
        lines = (self._incomplete + data).splitlines(keepends=True)
        self._incomplete = b"" if not lines or lines[-1].endswith(b"\n") else lines.pop()
        print_output(b"".join(self._prefix + line.rstrip(b"\r\n") + b"\n" for line in lines))
