"""Records in each service which of its images exist on only one node, for users and notifications."""

import asyncio
import copy
from collections.abc import Mapping, Set

from flota.manager.operations.changes import Group, commit
from flota.manager.store import Store
from flota.specs.services.task_images import images_of
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import NodeState

# Seconds for which a change must persist before it is stored. Most changes are transient, a new leader lacks reports
# from some nodes, and each write can make a user's concurrent update of the service conflict.
_STORE_AFTER = 30.0


class OnlyCopies:
    """Updates `Service.only_copies`. Each leader has its own instance."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # The time since which each service's stored value has been out of date.
        self._differing: dict[str, float] = {}

    @property
    def is_pending(self) -> bool:
        """Whether a later call of `store` may write, even if nothing changes."""
        return bool(self._differing)

    async def store(self, found: Mapping[str, str], copied: Set[str]) -> None:
        """Store the single-copy images in their services. `found` maps each image reference to its node's hostname.

        `copied` are the references for which a second node has just reported a copy. They are removed without delay.
        """
        now, groups, differing = asyncio.get_running_loop().time(), [], {}
        away = {one.description.hostname for one in self._store.nodes if one.status.state != NodeState.NODE_STATE_READY}
        for service in self._store.services:
            if (found or service.only_copies) and (due := _of(service, found, away)) != dict(service.only_copies):
                since = differing[service.id] = self._differing.get(service.id, now)
                if now - since >= _STORE_AFTER or not copied.isdisjoint(service.only_copies):
                    changed = copy.deepcopy(service)
                    changed.only_copies.clear()
                    changed.only_copies.update(due)
                    groups.append(Group(service.id, update=[changed]))
        self._differing = differing
        # Failed writes are retried in the next iteration.
        await commit(self._store, groups)


def _of(service: Service, found: Mapping[str, str], away: set[str]) -> dict[str, str]:
    # Keep the entry if the only node with the image is not ready, since the problem is not solved then.
    known = {image: node for image, node in service.only_copies.items() if node in away} | dict(found)
    images = {*images_of(service.spec.task), *images_of(service.previous_spec.task)}
    return {image: known[image] for image in images if image in known}
