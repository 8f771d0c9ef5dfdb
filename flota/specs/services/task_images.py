"""Lists the images that a task needs, and the nodes that can run them."""

import copy
from collections.abc import Iterable

from flota.specs.constraints import node_fits, placement_selects
from flota.specs.images.image_references import ImageReference
from flota.specs.images.platforms import architecture_of
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.specs_pb2 import ImageVariant, ServiceSpec, TaskSpec
from flota.v1.types_pb2 import Mount


def images_of(spec: TaskSpec) -> list[str]:
    """Return the images of the container, its mounts and its `pre_start` steps, with all architecture variants."""
    return [*_named(spec), *map(reference_of, variants_of(spec))]


def images_on(spec: TaskSpec, node: Node | None) -> list[str]:
    """Return the images of the container, its mounts and its `pre_start` steps, for the node's architecture."""
    own = _replacements(spec, node)
    return [own.get(image, image) for image in _named(spec)]


def for_node(task: Task, node: Node | None) -> Task:
    """Return the task with the images for the node's architecture. Workers are unaware of variants."""
    if not task.spec.container.image_variants:
        return task
    changed = copy.deepcopy(task)
    container, own = changed.spec.container, _replacements(task.spec, node)
    container.image = own.get(container.image, container.image)
    for mount in container.mounts:
        if mount.type == Mount.TYPE_IMAGE:
            mount.source = own.get(mount.source, mount.source)
    for step in container.pre_start:
        step.image = own.get(step.image, step.image)
    container.ClearField("image_variants")
    return changed


def variants_of(spec: TaskSpec) -> list[ImageVariant]:
    """Return the variants of images that the spec still uses. Changing an image leaves stale variants in the spec."""
    return [variant for variant in spec.container.image_variants if variant.image in _named(spec)]


def reference_of(variant: ImageVariant) -> str:
    """Return the variant's reference as NAME@ID."""
    return f"{variant.image.partition('@')[0]}@{variant.id}"


def _replacements(spec: TaskSpec, node: Node | None) -> dict[str, str]:
    architecture = architecture_of(node) if node is not None else ""
    return {
        variant.image: reference_of(variant)
        for variant in spec.container.image_variants
        if variant.architecture == architecture
    }


def _named(spec: TaskSpec) -> list[str]:
    container = spec.container
    mounted = (mount.source for mount in container.mounts if mount.type == Mount.TYPE_IMAGE)
    return [container.image, *mounted, *(step.image for step in container.pre_start if step.image)]


def is_pinned(image: str) -> bool:
    """Whether the image reference is immutable: it has a digest or is an image id."""
    try:
        return image.startswith("sha256:") or bool(ImageReference.parse(image).digest)
    except ValueError:
        return False


def platform_warnings(spec: ServiceSpec, nodes: Iterable[Node]) -> list[str]:
    """Return a warning if a global service or job skips some nodes only because of its platforms."""
    placement = spec.task.placement
    if spec.WhichOneof("mode") not in ("global", "global_job"):
        return []
    skipped = (node for node in nodes if node_fits(placement.constraints, node) and not placement_selects(spec, node))
    if not (others := sorted(set(map(architecture_of, skipped)) - {""})):
        return []
    platforms = ", ".join(
        f"{platform.os or 'any'}/{platform.architecture or 'any'}" for platform in placement.platforms
    )
    return [f"the service gets no task on {', '.join(others)} nodes: it is for {platforms}"]


def only_copy_warnings(service: Service) -> list[str]:
    """Return a warning for each image of the service that exists on only one node."""
    return [
        f"only node {node} has the image {image.partition('@')[0]} of service {service.spec.annotations.name}, and no "
        "other can keep a copy: push it to a registry"
        for image, node in sorted(service.only_copies.items())
    ]
