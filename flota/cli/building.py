"""Builds images for `image build` and `stack deploy`, and prints the builder's output."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from flota.cli.failures import CommandFailed
from flota.client.building import Options, build
from flota.client.stacks.building import dockerfile_of, run_builds, text_of, use_images
from flota.stacks.errors import ComposeError
from flota.v1.image_references import ImageReference

if TYPE_CHECKING:
    from flota.cli.session import Session
    from flota.stacks.model import Stack
    from flota.stacks.translation.builds import Build
    from flota.v1.types_pb2 import Platform


async def build_stack(session: Session, stack: Stack, *, quiet: bool = False) -> None:
    """Build the stack's images on the connected node, and set them in its services. Raises ClientError."""
    platforms: dict[str, Platform] = {}

    async def run(one: Build, options: Options) -> str:
        print_output(f"Building {one.names[0]}\n".encode())
        output = _PrefixedOutput(one.service) if len(stack.builds) > 1 else print_output
        try:
            image = await build(
                session,
                Path(one.context),
                dockerfile_of(one),
                options,
                text=text_of(one),
                on_output=None if quiet else output,
                keep_files=True,
            )
        except Exception:
            if len(stack.builds) > 1:
                print_output(f"Building {one.names[0]} failed\n".encode())
            raise
        reference = f"{ImageReference.parse(one.names[0]).tagged().familiar}@{image.id}"
        platforms[reference] = image.platform
        return reference

    try:
        use_images(stack, await run_builds(stack, run))
    except ComposeError as error:
        raise CommandFailed(str(error)) from None
    for spec in stack.services:
        platform = platforms.get(spec.task.container.image)
        if platform is not None and platform.os and not spec.task.placement.platforms:
            spec.task.placement.platforms.append(platform)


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
