"""Answers which nodes have an image, and whether a node may fetch it from them. No I/O.

A node needs the images of its tasks, of updates to those tasks, and of tasks whose volumes are moving to it.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from random import Random

from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.homes.placement.homes import mounting_on
from flota.manager.store import ReadTables, Store
from flota.specs.constraints import placement_selects
from flota.specs.images.image_references import ImageReference
from flota.specs.services.task_images import images_of
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.types_pb2 import NodeRole, NodeState, TaskState


class ImageAccess:
    """The image distribution state of one term of leadership."""

    def __init__(self, store: Store, rng: Random) -> None:
        self._store = store
        self.holders = ImageHolders(rng, self._address, self._architecture)

    def runs(self, node_id: str, reference: str) -> bool:
        """Whether a task of the node needs the image. `reference` is a digest, or a full name with its tag."""
        return reference in self._references(node_id)

    def may_find(self, node_id: str, reference: str) -> bool:
        """Whether a worker may learn which nodes have the image, because one of its tasks or builds needs it."""
        return reference in self._wanted(node_id)

    def may_have(self, node_id: str, image_id: str) -> bool:
        """Whether the node may fetch the image from another node."""
        node = self._store.nodes.get(node_id)
        return node is not None and (
            node.role == NodeRole.NODE_ROLE_MANAGER
            or any(self.holders.means(reference, image_id) for reference in self._wanted(node_id))
        )

    def needed(self, node_id: str, reference: str) -> ImageReference | None:
        """The image with that full name, if the node is in the cluster and its tasks need the image."""
        names = _needed_by(node_id, self._store) if self._store.nodes.get(node_id) is not None else ()
        return next((name for name in names if str(name) == reference), None)

    def _wanted(self, node_id: str) -> set[str]:
        return self._references(node_id) | self.holders.bases_of(node_id)

    def _references(self, node_id: str) -> set[str]:
        """The images that a node needs, each by its digest if it has one, and otherwise by name and tag."""
        kept = {self.holders.keeping[node_id]} if node_id in self.holders.keeping else set()
        return kept | {name.digest or str(name) for name in _needed_by(node_id, self._store)}

    def _address(self, node_id: str) -> str:
        """The address at which other nodes reach the node; empty unless it is ready."""
        node = self._store.nodes.get(node_id)
        if node is None or node.status.state != NodeState.NODE_STATE_READY:
            return ""
        return node.description.data_path_address or node.status.address

    def _architecture(self, node_id: str) -> str:
        node = self._store.nodes.get(node_id)
        return node.description.platform.architecture if node is not None else ""


def _needed_by(node_id: str, tables: ReadTables) -> set[ImageReference]:
    """The images that a node needs, each named with its digest or else its tag."""
    found = set()
    for image in {image for spec in _specs(node_id, tables) for image in images_of(spec)}:
        with suppress(ValueError):
            name = ImageReference.parse(image).tagged()
            found.add(replace(name, tag="") if name.digest else name)
    return found


def _specs(node_id: str, tables: ReadTables) -> Iterator[TaskSpec]:
    node, tasks = tables.nodes.get(node_id), tables.tasks.by("node", node_id)
    yield from (task.spec for task in tasks)
    for service_id in {task.service_id for task in tasks if task.desired_state <= TaskState.TASK_STATE_RUNNING}:
        service = tables.services.get(service_id)
        if service is not None and node is not None and placement_selects(service.spec, node, despite_reservation=True):
            yield service.spec.task
    for home in tables.volume_homes.by("target", node_id):
        # These tasks move with their volume. Tasks created by an update have no node yet.
        services = {task.service_id for task in mounting_on(home.name, home.node_id, tables)}
        services.update(service.id for service in map(tables.services.by_name, home.writers) if service)
        services.update(service.id for service in tables.services.by("volume", home.name))
        yield from (task.spec for id in services for task in tables.tasks.by("service", id))
