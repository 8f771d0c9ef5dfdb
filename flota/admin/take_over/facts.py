"""What a take-over's plan is made from."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from flota.admin.take_over.containers import Container, DockerVolume
from flota.admin.take_over.journal import Journal
from flota.specs.syntax.units import format_size
from flota.stacks.model import Stack
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.specs_pb2 import NetworkSpec, ServiceSpec


class Size(NamedTuple):
    bytes: int = 0
    has_files: bool = False
    is_folder: bool = True
    # False if the measurement reached its time limit.
    is_complete: bool = True

    def __str__(self) -> str:
        return format_size(self.bytes) if self.is_complete else f"over {format_size(self.bytes)}"


class DockerImage(NamedTuple):
    id: str
    size_bytes: int
    # The digest under which a registry serves this very image; empty if none does.
    registry_digest: str = ""
    # The digest by which a Compose file names this very image in flota; empty if it is not known before the load.
    pin: str = ""
    # Whether its tag names another image in the registry.
    has_tag_moved: bool = False
    why_tag_unchecked: str = ""


class Pass(NamedTuple):
    """The measured cost of copying a directory's changes."""

    # The size of the files that have changed recently.
    changed_bytes: int
    seconds: float


@dataclass
class Facts:
    stack: Stack
    # All of Docker's containers and volumes, also those of other projects.
    containers: Sequence[Container] = ()
    docker_volumes: Mapping[str, DockerVolume] = field(default_factory=dict)
    # By service name: Docker's image for it, if Docker has one.
    images: Mapping[str, DockerImage] = field(default_factory=dict)
    # By image id: the `Config` of those images, and of the containers' own.
    image_configs: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    # By name: Docker's descriptions of the stack's networks.
    docker_networks: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    # By path, for the directories that are copied.
    passes: Mapping[str, Pass] = field(default_factory=dict)
    # By path.
    sizes: Mapping[str, Size] = field(default_factory=dict)
    # With --ship-files, by volume name: the data folders that have files.
    data_folders: Mapping[str, str] = field(default_factory=dict)
    # By path: the text of small mounted files.
    texts: Mapping[str, str] = field(default_factory=dict)
    # The absolute paths of the Compose files that the command has read; empty if one is standard input.
    compose_files: Collection[str] = ()
    journal: Journal | None = None
    # The volumes that other take-overs have filled, each with its source.
    shared_volumes: Mapping[str, str] = field(default_factory=dict)
    # flota's volumes on all nodes: whether each has files.
    flota_volumes: Mapping[str, bool] = field(default_factory=dict)
    # The volumes of the journal that a task has used since their last copy.
    used_volumes: Collection[str] = ()
    # By name, with the subnets that they have got.
    flota_networks: Mapping[str, NetworkSpec] = field(default_factory=dict)
    # By network name and address: the service that has it. Only read if the stack has fixed addresses.
    flota_addresses: Mapping[tuple[str, str], str] = field(default_factory=dict)
    # Whether the stack has a service in flota.
    is_deployed: bool = False
    cluster: Cluster | None = None
    # The node on which the command runs.
    node: Node = field(default_factory=Node)
    has_other_nodes: bool = False
    # By service name: the constraints of the stack's services in flota.
    deployed_constraints: Mapping[str, Sequence[str]] = field(default_factory=dict)
    # The names of those that have had a task on another node.
    placed_elsewhere: Collection[str] = ()

    @property
    def own(self) -> list[Container]:
        """The project's containers."""
        return [container for container in self.containers if is_of(container, self.stack)]

    @property
    def others(self) -> list[Container]:
        return [container for container in self.containers if not is_of(container, self.stack)]

    def size_of(self, path: str) -> Size:
        return self.sizes.get(path, Size())


def is_of(container: Container, stack: Stack) -> bool:
    return container.project == stack.name


def key_of(spec: ServiceSpec, stack: Stack) -> str:
    """Return a service's name in the Compose files."""
    return spec.annotations.name.removeprefix(f"{stack.name}_")


def containers_of(spec: ServiceSpec, facts: Facts) -> list[Container]:
    key = key_of(spec, facts.stack)
    return [container for container in facts.own if container.service == key]
