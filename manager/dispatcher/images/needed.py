"""Lists the images that nodes must keep: those that services use, or that a service or stack can be rolled back to."""

import asyncio
import copy
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from flota.base.message_cache import MessageCache
from flota.manager.dispatcher.images import old_revisions
from flota.manager.store import Store, Transaction
from flota.rpc.errors import NotFound
from flota.specs.images.image_references import ImageReference
from flota.specs.services.task_images import images_of
from flota.stacks import records
from flota.v1.objects_pb2 import Service, ServiceHistory
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.stack_pb2 import StoredRevision

# An image id or a prefix of one.
_ID = re.compile(r"(?:sha256:)?([0-9a-f]{1,64})")
type _Source = Service | ServiceHistory | StoredRevision


class Use(NamedTuple):
    """An image as a spec names it, and the constraints of that spec."""

    image: str
    constraints: tuple[str, ...]


class _Needs(NamedTuple):
    """The images of one stored object. `references` are their ids, digests and full names."""

    uses: tuple[Use, ...]
    references: tuple[str, ...]
    id_prefixes: tuple[str, ...]


class NeededImages:
    """Finds the needed images in the store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # Each node may ask once a minute.
        self._cache = MessageCache(_needs_of)

    async def uses(self) -> set[Use]:
        """The images that need a second copy: all needed ones, except those of old revisions that have given way."""
        uses = await asyncio.to_thread(_uses, await self._needs())
        if removed := old_revisions.removed_images(self._store.nodes):
            current = await asyncio.to_thread(_uses, await _uncached_needs(list(self._store.services)))
            return current | {use for use in uses if use.image not in removed}
        return uses

    async def among(self, references: Sequence[str], *, recent_only: bool = False) -> list[str]:
        """Return the ids, digests and full names in `references` that are needed.

        With `recent_only`, old revisions do not count.
        """
        needs = await (self._recent_needs() if recent_only else self._needs())
        return await asyncio.to_thread(_among, references, needs)

    async def record_removal(self, node_id: str, references: Sequence[str]) -> None:
        """Record that a node removes the images with these ids, digests and full names. Raises NotFound."""
        needed = {use.image for use in await asyncio.to_thread(_uses, await self._needs())}
        removed = await asyncio.to_thread(_named_by, references, needed)
        await self._store.update(lambda tx: old_revisions.record_removal(tx, node_id, removed, needed))

    async def _needs(self) -> list[_Needs]:
        store = self._store
        sources: list[_Source] = [*store.services, *store.histories, *store.stack_revisions]
        # Stored messages never change, so a thread may read them.
        return await asyncio.to_thread(self._cache.values, sources)

    async def _recent_needs(self) -> list[_Needs]:
        task_specs = list(old_revisions.recent_task_specs(self._store))
        revisions = await _uncached_needs(list(old_revisions.recent_revisions(self._store)))
        return [*revisions, await asyncio.to_thread(_needs_of_tasks, task_specs)]


def raise_checkpoint(tx: Transaction, node_id: str, at_least: int) -> int:
    """Raise and return the counter by which a node notices that the managers were restored."""
    if (node := tx.nodes.get(node_id)) is None:
        raise NotFound.of("node", node_id)
    if at_least > node.image_checkpoint:
        node = copy.deepcopy(node)
        node.image_checkpoint = at_least
        tx.update(node)
    return node.image_checkpoint


async def _uncached_needs(sources: list[_Source]) -> list[_Needs]:
    """Return the needs of some sources. The cache would forget all others."""
    return await asyncio.to_thread(lambda: [_needs_of(source) for source in sources])


def _uses(all_needs: list[_Needs]) -> set[Use]:
    return {use for needs in all_needs for use in needs.uses}


def _among(references: Sequence[str], all_needs: list[_Needs]) -> list[str]:
    needed = {reference for needs in all_needs for reference in needs.references}
    prefixes = tuple({prefix for needs in all_needs for prefix in needs.id_prefixes})
    return [reference for reference in references if reference in needed or reference.startswith(prefixes)]


def _named_by(references: Sequence[str], images: Iterable[str]) -> list[str]:
    """Return the images, as specs name them, that one of the references identifies."""
    return [image for image in images if _among(references, [_needs_of_uses({Use(image, ())})])]


def _needs_of(source: _Source) -> _Needs:
    return _needs_of_tasks(spec.task for spec in _specs(source))


def _needs_of_tasks(specs: Iterable[TaskSpec]) -> _Needs:
    return _needs_of_uses(set(_images(specs)))


def _needs_of_uses(uses: set[Use]) -> _Needs:
    references: list[str] = []
    prefixes: list[str] = []
    for image in {use.image for use in uses}:
        if found := _ID.fullmatch(image):
            (references if len(found[1]) == 64 else prefixes).append(f"sha256:{found[1]}")
        with suppress(ValueError):
            name = ImageReference.parse(image).tagged()
            references.append(name.digest or str(name))
    return _Needs(tuple(uses), tuple(references), tuple(prefixes))


def _specs(source: _Source) -> Iterable[ServiceSpec]:
    if isinstance(source, Service):
        return source.spec, source.previous_spec
    if isinstance(source, ServiceHistory):
        return [revision.spec for revision in source.revisions]
    unpacked = records.unpack(source.content)
    return unpacked.services if unpacked is not None else ()


def _images(specs: Iterable[TaskSpec]) -> Iterator[Use]:
    for spec in specs:
        constraints = tuple(spec.placement.constraints)
        yield from (Use(image, constraints) for image in images_of(spec))
