"""Lists the references by which a node can find a service's images locally, without a registry. Pure."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from flota.specs.images.image_references import ImageReference
from flota.specs.services.task_images import images_of
from flota.v1.specs_pb2 import ServiceSpec


def local_references(spec: ServiceSpec, *, only_needed: bool = False) -> Iterator[str]:
    """Yield the digests and full tags of the spec's images. `only_needed` omits a tag if there is a digest."""
    for image in images_of(spec.task):
        with suppress(ValueError):
            name = ImageReference.parse(image).tagged()
            if name.digest:
                yield name.digest
            if name.tag and not (name.digest and only_needed):
                yield str(replace(name, digest=""))
