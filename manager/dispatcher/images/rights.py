"""Lists the images that a node may fetch from other nodes.

These are the images of the node's tasks, of updates to those tasks, and of tasks whose volumes are moving to the node.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from flota.manager.homes.placement.homes import mounting
from flota.manager.store import ReadTables
from flota.specs.constraints import placement_selects
from flota.specs.images.image_references import ImageReference
from flota.specs.services.task_images import images_of
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.types_pb2 import TaskState


def needed_by(node_id: str, tables: ReadTables) -> set[ImageReference]:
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
        services = {task.service_id for task in mounting(home.name, tables.tasks.by("node", home.node_id))}
        services.update(service.id for service in map(tables.services.by_name, home.writers) if service)
        services.update(service.id for service in tables.services.by("volume", home.name))
        yield from (task.spec for id in services for task in tables.tasks.by("service", id))
