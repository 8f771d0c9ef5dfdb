"""The images that services use or can be rolled back to, alone or with their stack: nodes keep those."""

import asyncio
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from flota.manager.store import Store
from flota.stacks import records
from flota.v1.image_references import ImageReference
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_records import RECORD
from flota.v1.types_pb2 import Mount

# An image's id, or the beginning of one.
_ID = re.compile(r"(?:sha256:)?([0-9a-f]{1,64})")


class NeededImages:
    """Answers from the store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # The images of each packed revision of a stack that the last answer has read.
        self._unpacked: dict[bytes, frozenset[str]] = {}

    async def among(self, references: Sequence[str]) -> list[str]:
        """Those of the ids, digests and full names that are needed."""
        store = self._store
        specs = [spec for service in store.services for spec in (service.spec, service.previous_spec)]
        specs += [revision.spec for history in store.histories for revision in history.revisions]
        packed = [one.spec.data for one in store.configs if one.spec.annotations.labels.get(RECORD) == records.REVISION]
        packed += [one.content for one in store.stack_revisions]
        # Stored messages never change, so a thread may read them.
        return await asyncio.to_thread(self._among, references, specs, packed)

    def _among(self, references: Sequence[str], specs: list[ServiceSpec], packed: list[bytes]) -> list[str]:
        self._unpacked = unpacked = {data: self._unpacked.get(data) or _of_revision(data) for data in packed}
        names, ids = set(), []
        for image in set(_images(specs)).union(*unpacked.values()):
            if found := _ID.fullmatch(image):
                ids.append(f"sha256:{found[1]}")
            with suppress(ValueError):
                name = ImageReference.parse(image).tagged()
                names.add(name.digest or str(name))
        beginnings = tuple(ids)
        return [one for one in references if one in names or one.startswith(beginnings)]


def _of_revision(data: bytes) -> frozenset[str]:
    revision = records.unpack(data)
    return frozenset(_images(revision.services if revision is not None else ()))


def _images(specs: Iterable[ServiceSpec]) -> Iterator[str]:
    for spec in specs:
        yield spec.task.container.image
        yield from (mount.source for mount in spec.task.container.mounts if mount.type == Mount.TYPE_IMAGE)
