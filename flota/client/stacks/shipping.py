"""Turns the files that a stack's services mount into images, which nodes fetch from each other like any built image.

One image serves all architectures, because nothing runs in it.
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from flota.base.wall_time import wall_time
from flota.client.errors import ClientError
from flota.client.images.building import Options, build
from flota.specs.images.image_ownership import BUILT_FOR
from flota.v1.types_pb2 import Mount
lazy from flota.client.session import Session
lazy from flota.stacks.model import Stack
lazy from flota.stacks.project_files import Shipment

_ARCHIVE = "files.tar"
_DOCKERFILE = f"FROM scratch\nADD {_ARCHIVE} /\n".encode()


async def ship(session: Session, stack: str, one: Shipment, scratch: Path | None = None) -> str:
    """Build the image, with a temporary archive of the files in `scratch`. Returns NAME@ID. Raises ClientError."""
    options = Options(references=[one.image], labels={BUILT_FOR: stack}, confined_to=stack)
    options.series = f"{stack}/{one.shown}"
    with TemporaryDirectory(dir=scratch) as folder:
        try:
            options.layer_key = await asyncio.to_thread(one.pack, Path(folder, _ARCHIVE), int(wall_time()))
        except OSError as error:
            raise ClientError(f"cannot copy {one.shown}: {error.strerror}") from None
        except ValueError as error:
            raise ClientError(f"cannot ship {one.shown}: {error}") from None
        image = await build(session, Path(folder), None, options, text=_DOCKERFILE, on_other_node=session.remote)
    return f"{one.image}@{image.id}"


def use_shipped(stack: Stack, images: Mapping[str, str]) -> None:
    """Pin the stack's image mounts. `images` maps each `Shipment.image` to its NAME@ID."""
    for spec in stack.services:
        for mount in spec.task.container.mounts:
            if mount.type == Mount.TYPE_IMAGE:
                mount.source = images.get(mount.source, mount.source)
