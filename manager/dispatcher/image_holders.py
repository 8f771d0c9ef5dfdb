"""Which nodes have which images, as their heartbeats told this leader. Pure; nothing of it is stored.

A thousand nodes may ask for one image at the same time, so there is an index, and each of them is sent to a few random
holders: nodes that have it by then serve the others.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from random import Random

from flota.v1.images_pb2 import GetImageHoldersResponse, HeldImage, HeldImages
from flota.v1.platforms import normal_architecture

# The feature level from which on services may call images by their ids.
IDS_SINCE = 3
# Nodes that one is told to ask.
MOST_HOLDERS = 5
# Images of one node.
MOST_IMAGES = 2_000


class ImageHolders:
    """`address` gives a node's host, empty for one that cannot be asked now; `processor` what its images are for."""

    def __init__(
        self, rng: Random, address: Callable[[str], str], processor: Callable[[str], str] = lambda node_id: ""
    ) -> None:
        self._rng = rng
        self._address = address
        self._processor = processor
        self._told: dict[str, HeldImages] = {}
        # Image → nodes; name or digest → image → nodes.
        self._by_id: dict[str, set[str]] = {}
        self._by_name: dict[str, dict[str, set[str]]] = {}
        self._images: dict[str, HeldImage] = {}
        # Image → nodes that have it from another node.
        self._copies: dict[str, set[str]] = {}
        # Node → the image that it is asked to keep a copy of (image_keeper.py).
        self.keeping: dict[str, str] = {}
        # Number of reports so far.
        self.changes = 0

    def put(self, node_id: str, held: HeldImages) -> None:
        """All that a node has, in the place of what it had."""
        del held.images[MOST_IMAGES:]
        self._forget(node_id)
        self._told[node_id] = held
        self.changes += 1
        for image in held.images:
            self._images[image.id] = image
            self._by_id.setdefault(image.id, set()).add(node_id)
            if image.copied:
                self._copies.setdefault(image.id, set()).add(node_id)
            for name in (*image.tags, *image.digests):
                self._by_name.setdefault(name, {}).setdefault(image.id, set()).add(node_id)

    def find(self, reference: str, asking: str) -> GetImageHoldersResponse:
        """An image by its id, a registry's digest, or a name with its tag; `asking` is the node that lacks it."""
        image_id = reference
        several = False
        if reference not in self._by_id:
            named = [self._images[one] for one in self._by_name.get(reference, ())]
            if not named:
                return GetImageHoldersResponse()
            several = len({(one.platform.os, one.platform.architecture) for one in named}) > 1
            own = normal_architecture(self._processor(asking))
            named = [one for one in named if normal_architecture(one.platform.architecture) == own] or named
            # A name means what it means where it was given.
            nodes = self._by_name[reference]
            named = [one for one in named if nodes[one.id] - self._copies.get(one.id, set())] or named
            image_id = max(named, key=lambda one: (one.created_at.ToNanoseconds(), one.id)).id
        return GetImageHoldersResponse(
            id=image_id,
            platform=self._images[image_id].platform,
            several_platforms=several,
            holders=self._holders(self._by_id[image_id] - {asking}),
        )

    def means(self, reference: str, image_id: str) -> bool:
        """Whether an id, a digest or a name with its tag stands for an image, on any platform."""
        return reference == image_id or image_id in self._by_name.get(reference, ())

    def only_copies(self, counts: Callable[[str], bool]) -> dict[str, str]:
        """The images that exactly one of the nodes that count has, each with that node."""
        found = {}
        for image_id, nodes in self._by_id.items():
            if len(some := list(islice(filter(counts, nodes), 2))) == 1:
                found[image_id] = some[0]
        return found

    def called(self, tag: str) -> set[str]:
        """The images that a full name with its tag stands for on the nodes that have it: one for each platform."""
        return {self.find(tag, next(iter(nodes))).id for nodes in self._by_name.get(tag, {}).values()}

    def serves(self, node_id: str) -> bool:
        """Whether a node could give its images to others."""
        return node_id not in self._told or bool(self._told[node_id].port)

    def _holders(self, nodes: Iterable[str]) -> list[GetImageHoldersResponse.Holder]:
        found = []
        # In an order that is the same for the same chance.
        candidates = sorted(nodes)
        self._rng.shuffle(candidates)
        for node_id in candidates:
            port, host = self._told[node_id].port, self._address(node_id)
            if port and host:
                address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
                found.append(GetImageHoldersResponse.Holder(node_id=node_id, address=address))
                if len(found) == MOST_HOLDERS:
                    break
        return found

    def _forget(self, node_id: str) -> None:
        before = self._told.pop(node_id, None)
        for image in before.images if before is not None else ():
            for name in (*image.tags, *image.digests):
                if named := self._by_name.get(name):
                    _drop(named, image.id, node_id)
                    if not named:
                        del self._by_name[name]
            _drop(self._by_id, image.id, node_id)
            _drop(self._copies, image.id, node_id)
            if image.id not in self._by_id:
                self._images.pop(image.id, None)


def _drop(index: dict[str, set[str]], key: str, node_id: str) -> None:
    nodes = index.get(key, set())
    nodes.discard(node_id)
    if not nodes:
        index.pop(key, None)
