"""An index of the images on each node, built from the nodes' heartbeats. Pure, and kept only in memory.

A thousand nodes may ask for one image at the same time. Each is sent to a few random holders, so that nodes which
already have the image serve the others.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from random import Random

from flota.manager.dispatcher.images.layer_claims import LayerClaims
from flota.specs.images.image_references import ImageReference
from flota.specs.images.platforms import normal_architecture
from flota.v1.images_pb2 import GetImageHoldersResponse, HeldImage, HeldImages

# The maximum number of holders in one response.
MAX_HOLDERS = 5
# The maximum number of images recorded per node.
MAX_IMAGES = 2_000
# The length of a layer digest: "sha256:" and 64 hex digits.
_DIGEST = 71

Holder = GetImageHoldersResponse.Holder


class ImageHolders:
    """The image index. `address` returns a node's host (empty if unreachable), and `processor` its CPU architecture."""

    def __init__(
        self, rng: Random, address: Callable[[str], str], processor: Callable[[str], str] = lambda node_id: ""
    ) -> None:
        self._rng = rng
        self._address = address
        self._processor = processor
        self._reports: dict[str, HeldImages] = {}
        # `_by_id` maps an image id to the nodes that have the image. `_by_name` maps name or digest → image id → nodes.
        self._by_id: dict[str, set[str]] = {}
        self._by_name: dict[str, dict[str, set[str]]] = {}
        # Like `_by_name`, for names pulled from a registry. The registry is authoritative for them while it is
        # reachable.
        self._by_pulled_name: dict[str, dict[str, set[str]]] = {}
        self._images: dict[str, HeldImage] = {}
        # Image → name → the latest time at which a node gave it that name, in nanoseconds since 1970.
        self._named_at: dict[str, dict[str, int]] = {}
        # Image → nodes that copied it from another node.
        self._copies: dict[str, set[str]] = {}
        # By node: the image that the node was asked to keep a copy of (images/replicator.py).
        self.keeping: dict[str, str] = {}
        # Image → nodes that report it as public, and nodes that have it in any way other than through a login.
        self._public: dict[str, set[str]] = {}
        self._without_login: dict[str, set[str]] = {}
        # Image → repository → nodes that got the image from it through a login.
        self._repositories: dict[str, dict[str, set[str]]] = {}
        # Why a standby node lacks an image of a service, by (service id, node id); empty until an attempt has failed.
        # None until the replicator has checked.
        self.missing_on_standbys: dict[tuple[str, str], str] | None = None
        # Counts the (node, base image) pairs of running builds from Git.
        self._bases = Counter[tuple[str, str]]()
        # Number of reports and node removals so far.
        self.changes = 0
        self.on_change: Callable[[], None] = lambda: None
        self._claims = LayerClaims()

    def put(self, node_id: str, held: HeldImages) -> None:
        """Replace the node's list of images."""
        del held.images[MAX_IMAGES:]
        self._forget(node_id)
        self._reports[node_id] = held
        self.changes += 1
        self.on_change()
        for image in held.images:
            self._images[image.id] = image
            self._by_id.setdefault(image.id, set()).add(node_id)
            for tag, at in image.named_at.items():
                times = self._named_at.setdefault(image.id, {})
                times[tag] = max(times.get(tag, 0), at.ToNanoseconds())
            if image.public:
                self._public.setdefault(image.id, set()).add(node_id)
            if not image.private_repositories:
                self._without_login.setdefault(image.id, set()).add(node_id)
            for repository in image.private_repositories:
                self._repositories.setdefault(image.id, {}).setdefault(repository, set()).add(node_id)
            if image.copied:
                self._copies.setdefault(image.id, set()).add(node_id)
            for index, name in self._names(image):
                index.setdefault(name, {}).setdefault(image.id, set()).add(node_id)

    def remove(self, node_id: str) -> None:
        """Drop the images of a node that has left the cluster."""
        self._forget(node_id)
        self.changes += 1

    @contextmanager
    def building_on(self, node_id: str, references: Iterable[str]) -> Iterator[None]:
        """Record that the node builds on these base images for the duration of the block."""
        bases = Counter((node_id, reference) for reference in references)
        self._bases += bases
        try:
            yield
        finally:
            self._bases -= bases

    def bases_of(self, node_id: str) -> set[str]:
        """The images that the node's running builds read."""
        return {reference for node, reference in self._bases if node == node_id}

    def find(self, reference: str, asking: str) -> GetImageHoldersResponse:
        """Find an image's holders by image id, registry digest, or name and tag. `asking` is the requesting node."""
        image_id = reference
        several = False
        if reference not in self._by_id:
            named = [self._images[one] for one in self._by_name.get(reference, ())]
            if not named:
                return GetImageHoldersResponse()
            several = len({(one.platform.os, one.platform.architecture) for one in named}) > 1
            own = normal_architecture(self._processor(asking))
            named = [one for one in named if normal_architecture(one.platform.architecture) == own] or named
            # Prefer images that a node tagged itself to copies from other nodes.
            nodes = self._by_name[reference]
            named = [one for one in named if nodes[one.id] - self._copies.get(one.id, set())] or named
            image_id = max(named, key=lambda one: (self._named(one.id, reference), one.id)).id
        found = GetImageHoldersResponse(
            id=image_id,
            platform=self._images[image_id].platform,
            built_for=self._images[image_id].built_for,
            several_platforms=several,
            holders=self._holders(self._by_id[image_id] - {asking}),
        )
        found.named_at.FromNanoseconds(self._named(image_id, reference))
        if image_id in self._public:
            found.access = found.ACCESS_PUBLIC
        elif image_id not in self._without_login:
            found.access = found.ACCESS_DENIED
            found.private_repositories.extend(sorted(self._repositories[image_id]))
        return found

    def nodes_with(self, reference: str) -> set[str]:
        """The nodes that have an image of this id, digest or full name with tag, for any platform."""
        named = (*self._by_name.get(reference, {}).values(), *self._by_pulled_name.get(reference, {}).values())
        return self._by_id.get(reference, set()).union(*named)

    def registry_images(self, reference: str) -> Collection[str]:
        """The ids of the images that nodes got from a registry by this digest, or full name with tag."""
        return (self._by_name if reference.startswith("sha256:") else self._by_pulled_name).get(reference, {}).keys()

    def may_be_private(self, reference: str) -> bool:
        """Whether nodes have a registry's image by this reference that none of them got without credentials."""
        return any(image_id not in self._public for image_id in self.registry_images(reference))

    def with_receipt(self, reference: str, receipt: str) -> str:
        """Return the id of the image for which a holder of `reference` has reported this pull receipt, or ""."""
        held = (image for node_id in self.nodes_with(reference) for image in self._reports[node_id].images)
        return next((image.id for image in held if receipt in image.pull_receipts), "")

    def _named(self, image_id: str, name: str) -> int:
        """Return when the image was tagged with `name`, or its creation time if that is unknown.

        The creation time alone does not show which image is newer, because a cached build keeps the old one.
        """
        return self._named_at.get(image_id, {}).get(name) or self._images[image_id].created_at.ToNanoseconds()

    def is_lost(self, reference: str, node_ids: Iterable[str]) -> bool:
        """Whether none of these nodes has the image. False until each of them has reported all its images."""
        holders = self.nodes_with(reference)
        for node_id in node_ids:
            reported = self._reports.get(node_id)
            if reported is None or not reported.port or len(reported.images) >= MAX_IMAGES:
                return False
            if node_id in holders:
                return False
        return True

    def find_pulled(self, tag: str, asking: str, uses: Callable[[str], bool]) -> GetImageHoldersResponse:
        """Find the image that nodes have pulled by this tag, for the platform of the asking node.

        No digest verifies the result, so only nodes whose tasks use the tag count, and they must all have the same
        image.
        """
        own = normal_architecture(self._processor(asking))
        found = [
            self._images[image_id]
            for image_id, nodes in self._by_pulled_name.get(tag, {}).items()
            if normal_architecture(self._images[image_id].platform.architecture) == own and any(map(uses, nodes))
        ]
        return self.find(found[0].id, asking) if len(found) == 1 else GetImageHoldersResponse()

    def claim(self, name: ImageReference, image_id: str, digest: str, asking: str) -> list[Holder]:
        """Record that node `asking` is fetching a layer, and return the nodes to fetch it from, best first.

        The order is: the node's parent in the claim tree (layer_claims.py), up to two nodes that have the whole image,
        then other nodes that claimed the layer earlier.
        """
        earlier = self._claims.claim(name.host, digest[:_DIGEST], asking)
        is_meant = self.means(name.digest or str(name), image_id)
        having = self._holders(self._by_id.get(image_id, set()) - {asking}) if is_meant else []
        order = chain(islice(earlier, 1), (one.node_id for one in having[:2]), earlier)
        return list(islice(self._reachable(order), MAX_HOLDERS))

    def means(self, reference: str, image_id: str) -> bool:
        """Whether `reference` (an id, a digest or a tagged name) resolves to `image_id` on any platform."""
        indexes = self._by_name, self._by_pulled_name
        return reference == image_id or any(image_id in index.get(reference, ()) for index in indexes)

    def only_copies(self, counts: Callable[[str], bool]) -> dict[str, str]:
        """Map each image that exists on exactly one node to that node.

        Only nodes accepted by `counts` are considered.
        """
        found = {}
        for image_id, nodes in self._by_id.items():
            if len(some := list(islice(filter(counts, nodes), 2))) == 1:
                found[image_id] = some[0]
        return found

    def has_copies(self, image_id: str, counts: Callable[[str], bool]) -> bool:
        """Whether at least two nodes that `counts` accepts have the image."""
        return len(list(islice(filter(counts, self._by_id.get(image_id, ())), 2))) == 2

    def called(self, tag: str) -> set[str]:
        """Return the ids of the images that a full name with tag resolves to on the nodes, one per platform."""
        return {self.find(tag, next(iter(nodes))).id for nodes in self._by_name.get(tag, {}).values()}

    def has_reported(self, node_id: str) -> bool:
        """Whether the node has reported its images to this leader."""
        return node_id in self._reports

    def serves(self, node_id: str) -> bool:
        """Whether the node may be able to serve images to other nodes."""
        return node_id not in self._reports or bool(self._reports[node_id].port)

    def _holders(self, nodes: Iterable[str]) -> list[Holder]:
        # Sort first, so that the shuffle is deterministic for a given seed.
        candidates = sorted(nodes)
        self._rng.shuffle(candidates)
        return list(islice(self._reachable(candidates), MAX_HOLDERS))

    def _reachable(self, nodes: Iterable[str]) -> Iterator[Holder]:
        seen = set()
        for node_id in nodes:
            reported, host = self._reports.get(node_id), self._address(node_id)
            if reported is not None and reported.port and host and node_id not in seen:
                seen.add(node_id)
                yield Holder(
                    node_id=node_id, address=f"[{host}]:{reported.port}" if ":" in host else f"{host}:{reported.port}"
                )

    def _names(self, image: HeldImage) -> Iterator[tuple[dict[str, dict[str, set[str]]], str]]:
        yield from ((self._by_name, name) for name in (*image.tags, *image.digests))
        yield from ((self._by_pulled_name, name) for name in image.pulled_tags)

    def _forget(self, node_id: str) -> None:
        before = self._reports.pop(node_id, None)
        for image in before.images if before is not None else ():
            for index, name in self._names(image):
                if named := index.get(name):
                    _drop(named, image.id, node_id)
                    if not named:
                        del index[name]
            _drop(self._by_id, image.id, node_id)
            _drop(self._copies, image.id, node_id)
            _drop(self._public, image.id, node_id)
            _drop(self._without_login, image.id, node_id)
            for repository in image.private_repositories:
                _drop(self._repositories.get(image.id, {}), repository, node_id)
            if image.id not in self._by_id:
                self._repositories.pop(image.id, None)
                self._images.pop(image.id, None)
                self._named_at.pop(image.id, None)


def _drop(index: dict[str, set[str]], key: str, node_id: str) -> None:
    nodes = index.get(key, set())
    nodes.discard(node_id)
    if not nodes:
        index.pop(key, None)
