"""Decides which services get a private image from other nodes when its registry does not give it out.

A service is granted the images that it has run, and those that another service has run with the same stored login.
Tasks are the evidence. Because old tasks are deleted, the leader also records the grants in the service's history.
Images are identified by `image_key`.
"""

import copy
from collections.abc import Iterator

from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.store import Store
from flota.specs.image_ownership import image_key
from flota.specs.services.hooks import steps_of
from flota.specs.services.task_images import for_node, images_of
from flota.v1.objects_pb2 import Service, ServiceHistory, Task
from flota.v1.types_pb2 import Mount, TaskState


def is_granted(store: Store, service_id: str, key: str) -> bool:
    """Whether the service may have the image without the consent of its registry."""
    service = store.services.get(service_id)
    if service is None:
        return False
    if _has_run(store, service, key):
        return True
    login = service.spec.task.container.registry_auth
    for other in store.services if login else ():
        container = other.spec.task.container
        if container.registry_auth == login and image_key(container.image) == key and _has_run(store, other, key):
            return True
    return False


def with_new_grants(store: Store, holders: ImageHolders, service: Service) -> ServiceHistory | None:
    """Return the service's history with the grants that only its tasks show so far; None if there are none."""
    history = store.histories.get(service.id)
    if history is None:
        return None
    images = (*images_of(service.spec.task), *images_of(service.previous_spec.task))
    keys = set(map(image_key, images))
    unrecorded = keys.difference(history.granted_images)
    new = {key for key in unrecorded if holders.may_be_private(key) and _has_run(store, service, key)}
    if not new:
        return None
    keys.update(image_key(image) for revision in history.revisions for image in images_of(revision.spec.task))
    changed = copy.deepcopy(history)
    changed.granted_images[:] = sorted(new | keys.intersection(history.granted_images))
    return changed


def _has_run(store: Store, service: Service, key: str) -> bool:
    history = store.histories.get(service.id)
    if history is not None and key in history.granted_images:
        return True
    return any(key in map(image_key, _images_run(store, task)) for task in store.tasks.by("service", service.id))


def _images_run(store: Store, task: Task) -> Iterator[str]:
    """Yield the images that the task's node must have provided. Naming an image in a spec proves nothing."""
    states = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE
    has_started = task.HasField("running_since") or task.status.state in states
    node = store.nodes.get(task.node_id)
    if not has_started or node is None or task.HasField("one_off"):
        return
    assigned = for_node(task, node)
    container = assigned.spec.container
    yield container.image
    yield from (mount.source for mount in container.mounts if mount.type == Mount.TYPE_IMAGE)
    yield from (step.image for step in steps_of(assigned) if step.image)
