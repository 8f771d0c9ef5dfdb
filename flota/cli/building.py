"""Builds images for `image build` and `stack deploy`, and prints the builder's output."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from flota.client.building import build, options_of

if TYPE_CHECKING:
    from flota.cli.session import Session
    from flota.stacks.translation.builds import Build


async def build_all(session: Session, builds: Iterable[Build], *, quiet: bool = False) -> None:
    """Build images one after the other. Raises ClientError."""
    for one in builds:
        sys.stdout.write(f"Building {one.names[0]}\n")
        sys.stdout.flush()
        directory = Path(one.context)
        dockerfile = directory / one.dockerfile if one.dockerfile else None
        text = one.inline.encode() if one.inline else None
        await build(
            session, directory, dockerfile, options_of(one), text=text, on_output=None if quiet else print_output
        )


def print_output(output: bytes) -> None:
    sys.stdout.buffer.write(output)
    sys.stdout.buffer.flush()
