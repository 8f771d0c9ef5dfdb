"""Writes into services which of their images only one node has, for people and notifications."""

import asyncio
import copy
from collections.abc import Mapping

from flota.manager.changes import Group, commit
from flota.manager.orchestrator.update import standby
from flota.manager.store import Store
from flota.specs.services.task_images import images_of
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import NodeState

# Seconds for which a change must hold before it is stored: most pass by themselves, a new leader has not heard all
# nodes yet, and a write makes the version stale that a user's next change of the service names.
_HOLDS_FOR = 30.0


class OnlyCopies:
    """Of one leader."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # Services that show something else than what is so, and since when.
        self._differing: dict[str, float] = {}

    async def store(self, found: Mapping[str, str]) -> None:
        """`found` are images as specs name them, each with the hostname of the only node that has it."""
        if not standby.is_known_in(self._store):
            return
        now, groups, differing = asyncio.get_running_loop().time(), [], {}
        away = {one.description.hostname for one in self._store.nodes if one.status.state != NodeState.NODE_STATE_READY}
        for service in self._store.services:
            if (found or service.only_copies) and (due := _of(service, found, away)) != dict(service.only_copies):
                since = differing[service.id] = self._differing.get(service.id, now)
                if now - since >= _HOLDS_FOR:
                    changed = copy.deepcopy(service)
                    changed.only_copies.clear()
                    changed.only_copies.update(due)
                    groups.append(Group(service.id, update=[changed]))
        self._differing = differing
        # What fails is tried again in the next round.
        await commit(self._store, groups)


def _of(service: Service, found: Mapping[str, str], away: set[str]) -> dict[str, str]:
    # The problem is not over when the node that has the image is gone, too.
    known = {image: node for image, node in service.only_copies.items() if node in away} | dict(found)
    images = {*images_of(service.spec.task), *images_of(service.previous_spec.task)}
    return {image: known[image] for image in images if image in known}
