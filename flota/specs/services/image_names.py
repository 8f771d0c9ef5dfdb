"""The names under which nodes may have a service's images without a registry. Pure."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from flota.v1.image_references import ImageReference
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount


def local_references(spec: ServiceSpec, *, only_needed: bool = False) -> Iterator[str]:
    """The digests and the full tags of the spec's images. With `only_needed`, no tag of an image that has a digest."""
    container = spec.task.container
    for image in (container.image, *(mount.source for mount in container.mounts if mount.type == Mount.TYPE_IMAGE)):
        with suppress(ValueError):
            name = ImageReference.parse(image).tagged()
            if name.digest:
                yield name.digest
            if name.tag and not (name.digest and only_needed):
                yield str(replace(name, digest=""))
