"""Matches an image's platforms with a node's."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flota.v1.objects_pb2 import Node

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
# The 32-bit architectures that each 64-bit CPU can also run.
ALSO = {"amd64": ("386",), "arm64": ("arm",)}


def normal_architecture(name: str) -> str:
    """Return the canonical architecture name: x86_64 becomes amd64, and aarch64 becomes arm64."""
    return _ARCHITECTURES.get(name.lower(), name.lower())


def architecture_of(node: Node) -> str:
    """The node's architecture; empty until it has described itself."""
    return normal_architecture(node.description.platform.architecture)


def architecture_in(platform: str) -> str:
    """The architecture in OS[/ARCHITECTURE[/VARIANT]]; empty if it has none."""
    return normal_architecture(platform.partition("/")[2].partition("/")[0])


def is_mixed(nodes: Iterable[Node]) -> bool:
    """Whether the nodes differ in architecture."""
    return len(set(map(architecture_of, nodes)) - {""}) > 1


def platform_fits(platforms: Iterable[tuple[str, str]], node: Node) -> bool:
    """Whether the node can run any of the (os, architecture) pairs. An empty string or list matches any node."""
    own = node.description.platform
    here = normal_architecture(own.architecture)
    asked = [(os, normal_architecture(architecture)) for os, architecture in platforms]
    return not asked or any(
        (not os or os.lower() == own.os.lower())
        and (not architecture or architecture == here or architecture in ALSO.get(here, ()))
        for os, architecture in asked
    )
