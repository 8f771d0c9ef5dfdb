"""The layers that are arriving on this node, and the rule for which of its layers another node may have.

The leader confirms that the other node needs an image of some name. It gets the layers that this node has by the same
name; and those of other images of the same registry, if its manifest, proven by the digest in the name, has them too.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from weakref import WeakValueDictionary

from flota.v1.image_references import ImageReference
from flota.worker.images.archives import DEEPEST, Manifest, descriptor_digest, digest_of
from flota.worker.images.errors import BadImage
from flota.worker.images.incoming_layer import ArrivingLayer


@dataclass(frozen=True)
class Wanted:
    """The layer `digest` of the image `name`, which has a digest or else a tag. `proven`: its manifest has it."""

    name: ImageReference
    digest: str
    proven: bool

    @classmethod
    def of(cls, name: ImageReference, digest: str, manifests: Sequence[bytes]) -> "Wanted":
        """`manifests` are the other node's proof."""
        with suppress(BadImage):
            if (manifest := proven_manifest(manifests, name.digest)) is not None:
                return cls(name, digest, digest in manifest.layers)
        return cls(name, digest, False)

    def may_come_from(self, own: ImageReference) -> bool:
        """Whether the layer may be given, if this node has it as part of the image of that name."""
        return own == self.name or (self.proven and own.host == self.name.host)


def proven_manifest(manifests: Sequence[bytes], digest: str) -> Manifest | None:
    """The last of `manifests`, if the first has a registry's digest, and each is an index that names the next."""
    if not 0 < len(manifests) <= DEEPEST + 1 or digest_of(manifests[0]) != digest:
        return None
    with suppress(BadImage):
        chain = [Manifest(data, digest_of(data)) for data in manifests]
        named = (one.is_index and then.digest in map(descriptor_digest, one.images()) for one, then in pairwise(chain))
        return chain[-1] if all(named) and not chain[-1].is_index else None
    return None


class Offers:
    """The arriving layers of all pulls."""

    def __init__(self) -> None:
        self._arriving: list[tuple[ImageReference, ArrivingLayer, bool]] = []
        self._fetching: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @contextmanager
    def offering(self, name: ImageReference, layers: Sequence[ArrivingLayer], *, is_private: bool) -> Iterator[None]:
        """Offer the layers of an image for as long as the block lasts; those of a private one only by its name."""
        offers = [(name, layer, is_private) for layer in layers]
        self._arriving += offers
        try:
            yield
        finally:
            for offer in offers:
                self._arriving.remove(offer)

    @asynccontextmanager
    async def fetching(self, digest: str) -> AsyncIterator[None]:
        """One pull at a time fetches a layer that several need."""
        async with self._fetching.setdefault(digest, asyncio.Lock()):
            yield

    def find(self, wanted: Wanted) -> ArrivingLayer | None:
        """The layer, if it is arriving and may be given; of several pulls, from the one that fetches it."""
        found = [
            layer
            for name, layer, is_private in self._arriving
            if layer.packed.digest == wanted.digest
            and (name == wanted.name if is_private else wanted.may_come_from(name))
        ]
        return max(found, key=lambda layer: layer.blob is not None, default=None)
