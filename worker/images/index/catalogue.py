"""Looks images up by name:tag, name@digest, ID or ID prefix. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

from google.protobuf.timestamp_pb2 import Timestamp

from flota.specs.images.image_ownership import has_owner
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import Image
from flota.v1.types_pb2 import Platform
from flota.worker.images.config import ImageConfig
from flota.worker.images.errors import ImageNotFound
from flota.worker.images.index.index import Index

_HEX = frozenset("0123456789abcdef")
_ID_DIGITS = 64


@dataclass(frozen=True)
class StoredImage:
    """An image from which containers can be created."""

    # The digest of the image's configuration.
    id: str
    config: ImageConfig
    # Directories in the layer store, lowest first.
    layers: tuple[str, ...]
    # name:tag and name@digest, as users write them.
    references: tuple[str, ...]


@dataclass(frozen=True)
class Match:
    """A lookup result: the image, and the name that matched (None if it matched by ID)."""

    image: StoredImage
    name: ImageReference | None


class Catalogue:
    """Immutable lookup tables over an Index, rebuilt on every change."""

    def __init__(self, index: Index, configs: Mapping[str, ImageConfig]) -> None:
        """`configs` maps image IDs to configurations, and must cover every image in `index`."""
        self.index = index
        self._images: dict[str, StoredImage] = {}
        self._by_name: dict[str, str] = {}
        # Keyed without the repository, because a digest identifies the same content everywhere.
        self._by_digest: dict[str, str] = {}
        for image_id, record in index.images.items():
            names = sorted(record.tags) + sorted(record.digests)
            self._images[image_id] = StoredImage(
                image_id,
                configs[image_id],
                tuple(index.layers[one].directory for one in record.layers),
                tuple(ImageReference.parse(name).familiar for name in names),
            )
            self._by_name.update(dict.fromkeys(names, image_id))
            self._by_digest.update((name.rpartition("@")[2], image_id) for name in record.digests)

    def __len__(self) -> int:
        return len(self._images)

    def __contains__(self, image_id: str) -> bool:
        return image_id in self._images

    def kept_for(self, image_id: str) -> tuple[str, ...]:
        """The only services that may use the image; empty if it is not restricted."""
        return self.index.images[image_id].provenance.kept_for

    def is_private(self, image_id: str) -> bool:
        """Whether the image was built for a stack and is in no registry, or is kept only for some services."""
        if self.kept_for(image_id):
            return True
        image, record = self._images[image_id], self.index.images[image_id]
        return has_owner(image.config.labels, image.references) and not record.is_from_registry(image_id)

    @cached_property
    def private_layers(self) -> frozenset[str]:
        """The chain IDs of the layers that are used only by private images and cached build steps."""
        public = (record.layers for image_id, record in self.index.images.items() if not self.is_private(image_id))
        return frozenset(self.index.layers).difference(*public)

    def find(self, text: str) -> Match:
        """The image that `text` refers to. Raises ImageNotFound."""
        try:
            name = ImageReference.parse(text).tagged()
        except ValueError:
            name = None
        if name is not None:
            found = self._by_digest.get(name.digest) if name.digest else self._by_name.get(str(name))
            if found is not None:
                return Match(self._images[found], name)
            if name.digest in self._images:
                # Services refer to an image by its ID if no registry has it.
                return Match(self._images[name.digest], None)
        return Match(self._images[self._by_id(text)], None)

    def images(self) -> list[Image]:
        """All images, for a listing."""
        return [self.describe(image_id) for image_id in self._images]

    def describe(self, image_id: str) -> Image:
        """An image as an API message."""
        image, record = self._images[image_id], self.index.images[image_id]
        return Image(
            id=image_id,
            references=[ImageReference.parse(tag).familiar for tag in sorted(record.tags)],
            digests=[ImageReference.parse(name).familiar for name in sorted(record.digests)],
            created_at=_created(image.config),
            size_bytes=sum(self.index.layers[one].size for one in record.layers),
            platform=Platform(os=image.config.os, architecture=image.config.architecture),
            labels=dict(image.config.labels),
        )

    def _by_id(self, text: str) -> str:
        begin = text.removeprefix("sha256:")
        if begin and len(begin) <= _ID_DIGITS and _HEX.issuperset(begin):
            found = [image_id for image_id in self._images if image_id.startswith(f"sha256:{begin}")]
            if len(found) == 1:
                return found[0]
            if found:
                raise ImageNotFound(f"{text} is the beginning of {len(found)} images' ids: give more characters")
        raise ImageNotFound(f"no such image: {text} (on this node; flota image pull, load or import it)")


def _created(config: ImageConfig) -> Timestamp | None:
    created = Timestamp()
    try:
        created.FromJsonString(config.created)
    except ValueError:
        return None
    return created


def parse_name(reference: str) -> ImageReference:
    """Parse a reference; without tag and digest it means `latest`. Raises ImageNotFound."""
    try:
        return ImageReference.parse(reference).tagged()
    except ValueError as error:
        raise ImageNotFound(f"no such image: {reference} ({error})") from None
