"""Decides for which architectures each of a stack's images is built, and which of those builds may fail. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from flota.specs.constraints import placement_selects
from flota.specs.dockerfile.stages import context_name
from flota.specs.images.platforms import architecture_of, normal_architecture, platform_fits
from flota.specs.services.task_images import images_on
from flota.stacks.build_order import prerequisites, providers
from flota.stacks.model import Stack
from flota.stacks.translation.builds import Build
from flota.v1.objects_pb2 import Node
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeAvailability, NodeState, Placement


@dataclass(frozen=True)
class Swarm:
    """The facts about a swarm that the choice of architectures depends on."""

    # The architecture of the default build node.
    own: str
    # Empty if all nodes have the same architecture.
    nodes: Sequence[Node] = ()
    # The placements of the stack's existing services, by name.
    placements: Mapping[str, Placement] = field(default_factory=dict)


def architectures_for(spec: ServiceSpec, swarm: Swarm, *, only_active: bool = False) -> set[str]:
    """Return the architectures of the nodes that the service's constraints and `platform` allow.

    Constraints that no node meets yet are ignored, because any node may get the missing label.
    """
    platforms = [(one.os, one.architecture) for one in spec.task.placement.platforms]
    nodes = [node for node in swarm.nodes if architecture_of(node) and platform_fits(platforms, node)]
    nodes = [node for node in nodes if placement_selects(spec, node)] or nodes
    return {architecture_of(node) for node in nodes if not only_active or _is_active(node)}


def builds_used_by(spec: ServiceSpec, stack: Stack) -> list[Build]:
    """Return the builds of the service's image, mounts and steps. The spec must still have the original image names."""
    by_image, others = providers(stack.builds), images_on(spec.task, None)[1:]
    return list(filter(None, (stack.build_of(spec), *(by_image.get(context_name(name)) for name in others))))


def targets(stack: Stack, swarm: Swarm, images: Mapping[str, Iterable[str]]) -> dict[str, dict[str, bool]]:
    """Return `Build.service` → architecture → whether that build must succeed for the deploy to succeed.

    `images` are the images that each build's Dockerfile uses. Raises ComposeError if builds need each other.
    """
    if not swarm.nodes:
        return {one.service: {swarm.own: True} for one in stack.builds}
    found: dict[str, dict[str, bool]] = {one.service: {} for one in stack.builds}

    def add(service: str, more: Mapping[str, bool]) -> None:
        for architecture, is_required in more.items():
            found[service][architecture] = found[service].get(architecture, False) or is_required

    for spec in stack.services:
        for one in builds_used_by(spec, stack):
            add(one.service, _targets_of(spec, one, swarm))
    # Handle dependents first, so that each base image gets the architectures of all images built on it.
    for service, needed in reversed(bases(stack.builds, images).items()):
        found[service] = found[service] or {swarm.own: True}
        for base in needed:
            add(base, found[service])
    return found


def bases(builds: Sequence[Build], images: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    """Like `prerequisites`, but ignore `depends_on`: map each build to the builds whose images it uses."""
    return prerequisites([replace(one, depends_on=()) for one in builds], images)


def _targets_of(spec: ServiceSpec, one: Build, swarm: Swarm) -> dict[str, bool]:
    allowed, listed = architectures_for(spec, swarm), set(one.architectures)
    wanted = (allowed & listed if listed else allowed) or (listed if len(listed) == 1 else {swarm.own})
    before = swarm.placements.get(spec.annotations.name, Placement())
    # A failed build must not remove a service from the nodes on which it runs.
    promised = listed | {normal_architecture(platform.architecture) for platform in before.platforms}
    active = wanted & architectures_for(spec, swarm, only_active=True)
    usable = active or wanted
    required = promised & active or {swarm.own if swarm.own in usable else min(usable)}
    return {architecture: architecture in required for architecture in sorted(wanted)}


def _is_active(node: Node) -> bool:
    is_drained = node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
    return node.status.state != NodeState.NODE_STATE_DOWN and not is_drained
