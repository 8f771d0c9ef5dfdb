"""The images that a task needs, and the nodes that may have them."""

from flota.specs.constraints import node_fits
from flota.v1.image_references import ImageReference
from flota.v1.objects_pb2 import Node, Service
from flota.v1.platforms import platform_fits
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.types_pb2 import Mount


def images_of(spec: TaskSpec) -> list[str]:
    """The container's image, then those that it mounts, and those of its steps."""
    container = spec.container
    mounted = (mount.source for mount in container.mounts if mount.type == Mount.TYPE_IMAGE)
    return [container.image, *mounted, *(step.image for step in container.pre_start if step.image)]


def is_pinned(image: str) -> bool:
    """Whether the name means the same image for ever: it has a digest, or is an id."""
    try:
        return image.startswith("sha256:") or bool(ImageReference.parse(image).digest)
    except ValueError:
        return False


def may_run_on(spec: TaskSpec, node: Node) -> bool:
    """Whether the spec's constraints and platforms allow the node."""
    platforms = [(one.os, one.architecture) for one in spec.placement.platforms]
    return node_fits(spec.placement.constraints, node) and platform_fits(platforms, node)


def only_copy_warnings(service: Service) -> list[str]:
    """A line for each of its images that would be lost with one node."""
    return [
        f"only node {node} has the image {image.partition('@')[0]} of service {service.spec.annotations.name}, and no "
        "other can keep a copy: push it to a registry"
        for image, node in sorted(service.only_copies.items())
    ]
