"""Lists the images that nodes must keep: those that services use, or that a service or stack can be rolled back to."""

import asyncio
import copy
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from flota.manager.store import Store, Transaction
from flota.rpc.errors import NotFound
from flota.specs.services.task_images import images_of
from flota.stacks import records
from flota.v1.image_references import ImageReference
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_records import RECORD

# An image id or a prefix of one.
_ID = re.compile(r"(?:sha256:)?([0-9a-f]{1,64})")


class Use(NamedTuple):
    """An image as a spec names it, and the constraints of that spec."""

    image: str
    constraints: tuple[str, ...]


class NeededImages:
    """Finds the needed images in the store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # A cache of the images in each packed stack revision, from the last call.
        self._unpacked: dict[bytes, frozenset[Use]] = {}

    async def uses(self) -> set[Use]:
        """All needed images."""
        store = self._store
        specs = [spec for service in store.services for spec in (service.spec, service.previous_spec)]
        specs += [revision.spec for history in store.histories for revision in history.revisions]
        packed = [one.spec.data for one in store.configs if one.spec.annotations.labels.get(RECORD) == records.REVISION]
        packed += [one.content for one in store.stack_revisions]
        # Stored messages never change, so a thread may read them.
        return await asyncio.to_thread(self._uses, specs, packed)

    async def among(self, references: Sequence[str]) -> list[str]:
        """Return the ids, digests and full names in `references` that are needed."""
        return await asyncio.to_thread(_among, references, await self.uses())

    def _uses(self, specs: list[ServiceSpec], packed: list[bytes]) -> set[Use]:
        self._unpacked = unpacked = {data: self._unpacked.get(data) or _of_revision(data) for data in packed}
        return set(_images(specs)).union(*unpacked.values())


def raise_checkpoint(tx: Transaction, node_id: str, at_least: int) -> int:
    """Raise and return the counter by which a node notices that the managers were restored."""
    if (node := tx.nodes.get(node_id)) is None:
        raise NotFound(f"node {node_id} not found")
    if at_least > node.image_checkpoint:
        node = copy.deepcopy(node)
        node.image_checkpoint = at_least
        tx.update(node)
    return node.image_checkpoint


def _among(references: Sequence[str], uses: Iterable[Use]) -> list[str]:
    names, ids = set(), []
    for image in {use.image for use in uses}:
        if found := _ID.fullmatch(image):
            ids.append(f"sha256:{found[1]}")
        with suppress(ValueError):
            name = ImageReference.parse(image).tagged()
            names.add(name.digest or str(name))
    beginnings = tuple(ids)
    return [one for one in references if one in names or one.startswith(beginnings)]


def _of_revision(data: bytes) -> frozenset[Use]:
    revision = records.unpack(data)
    return frozenset(_images(revision.services if revision is not None else ()))


def _images(specs: Iterable[ServiceSpec]) -> Iterator[Use]:
    for spec in specs:
        constraints = tuple(spec.task.placement.constraints)
        yield from (Use(image, constraints) for image in images_of(spec.task))
