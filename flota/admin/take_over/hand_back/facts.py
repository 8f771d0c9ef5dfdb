"""What a hand-back's plan is made from."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from posixpath import normpath
from typing import Any, NamedTuple

from flota.admin.take_over.containers import Container, DockerVolume
from flota.admin.take_over.facts import Pass, Size
from flota.admin.take_over.guard import original_name
from flota.admin.take_over.journal import FormerState, Journal
from flota.admin.take_over.mounts import users_of
from flota.specs.access.ownership import STACK
from flota.specs.task_states import is_terminal
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.kept_names import original_of, service_of_saved
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.objects_pb2 import Network, Node, Service, Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, Volume


class Disk(NamedTuple):
    """The file system beside one of Docker's directories."""

    device: int
    # Beyond the reserve.
    free_bytes: int
    # What an interrupted copy to that directory occupies. The next copy frees it.
    staged_bytes: int = 0
    # What Docker's directory occupies.
    outdated_bytes: int = 0


class RemoteBind(NamedTuple):
    """A bind mount that only tasks on other nodes write to."""

    path: str
    node: Node
    # A file that this machine lacks, or has in an older version. It is `path` if that is a file.
    newer_file: str
    # False if the comparison was cut short before it found a newer file.
    is_compared: bool = True


@dataclass
class Facts:
    project: str
    journal: Journal
    # All of Docker's containers, also those of other projects.
    containers: Sequence[Container] = ()
    # The volumes that other take-overs have filled, each with its source.
    shared_volumes: Mapping[str, str] = field(default_factory=dict)
    # The volumes that other hand-backs have returned. Docker has their newest data.
    returned_volumes: Collection[str] = ()
    docker_volumes: Mapping[str, DockerVolume] = field(default_factory=dict)
    docker_root: str = ""
    # By id or name: Docker's descriptions of the images that its start needs; None for one that it lacks.
    images: Mapping[str, Mapping[str, Any] | None] = field(default_factory=dict)
    # The ids and names of Docker's networks.
    docker_networks: Collection[str] = ()
    # All services of the swarm.
    services: Sequence[Service] = ()
    # Why no manager has listed them; empty if one has.
    why_services_unknown: str = ""
    # The following are gathered only if `involves_flota`. By service name: the VOLUME paths of its image.
    image_volumes: Mapping[str, Collection[str]] = field(default_factory=dict)
    # The tags under which this node has the images that the services run.
    local_images: Collection[str] = ()
    # The tasks of the stack.
    tasks: Sequence[Task] = ()
    nodes: Sequence[Node] = ()
    # By id.
    networks: Mapping[str, Network] = field(default_factory=dict)
    node_id: str = ""
    # The volumes of this node, except for copies.
    local_volumes: Mapping[str, Volume] = field(default_factory=dict)
    # By volume name, or by the path of a bind mount.
    sizes: Mapping[str, Size] = field(default_factory=dict)
    # By the path of a bind mount, of a service or a container: that path without symbolic links.
    real_paths: Mapping[str, str] = field(default_factory=dict)
    # By name, for the volumes of this node.
    passes: Mapping[str, Pass] = field(default_factory=dict)
    # By directory that is replaced.
    disks: Mapping[str, Disk] = field(default_factory=dict)
    mount_points: Collection[str] = ()
    remote_binds: Sequence[RemoteBind] = ()

    @property
    def own(self) -> list[Container]:
        """The project's containers."""
        return [container for container in self.containers if container.project == self.project]

    @property
    def others(self) -> list[Container]:
        return [container for container in self.containers if container.project != self.project]

    @property
    def own_specs(self) -> list[ServiceSpec]:
        return [service.spec for service in self.services if service.spec.annotations.labels.get(STACK) == self.project]

    @property
    def involves_flota(self) -> bool:
        """Whether flota has the newest data, or has a stack that was deployed without a take-over."""
        return self.journal.is_in_flota or bool(self.own_specs)

    @property
    def origins(self) -> dict[str, str]:
        """By volume: the directory from which a take-over has filled it."""
        return {**self.shared_volumes, **self.journal.volumes}

    @property
    def mounted(self) -> dict[str, Mount]:
        """By name: the volumes that the stack mounts now, and whose data flota stores."""
        mounts = (mount for spec in self.own_specs for mount in claims_of(spec).volumes.mounts)
        return {mount.source: mount for mount in mounts if not mount.volume_driver.options}

    @property
    def taken_over(self) -> list[str]:
        """The volumes that came from the project's directories."""
        shared = (name for name, source in self.shared_volumes.items() if any(users_of(source, self.own)))
        return list(dict.fromkeys([*self.journal.volumes, *shared]))

    @property
    def left_by_stack(self) -> list[str]:
        """The other volumes of a stack that the user has removed. Nothing records where it has mounted them."""
        if self.own_specs or (self.journal.is_returning and self.journal.returns):
            return []
        reported = (volume for node in self.nodes for volume in node.description.volumes)
        labelled = (volume for volume in reported if volume.labels.get(STACK) == self.project)
        names = {volume.name for volume in labelled if not (volume.options or ANONYMOUS in volume.labels)}
        return sorted(name for name in names - set(self.origins) if not (original_of(name) or service_of_saved(name)))

    @property
    def missing(self) -> list[str]:
        """The names of the containers that have been removed since the take-over."""
        existing = list(map(self.former_state, self.own))
        return [former.name for former in self.journal.containers if former not in existing]

    @property
    def needs_compose(self) -> bool:
        """Whether only `docker compose up` can start the whole project."""
        return bool(self.missing) or not self.own

    def former_state(self, container: Container) -> FormerState | None:
        return self.journal.former_state(container.id, original_name(container))

    def is_started(self, container: Container) -> bool:
        """Whether the hand-back starts this container, or leaves it running."""
        former = self.former_state(container)
        return container.is_running or (former is not None and former.was_running)

    def containers_of(self, spec: ServiceSpec) -> list[Container]:
        return [container for container in self.own if f"{self.project}_{container.service}" == spec.annotations.name]

    def is_same_path(self, first: str, second: str) -> bool:
        """Whether two bind mounts have one source. Compose keeps the symbolic links in a project's path."""
        return normpath(self.real_paths.get(first, first)) == normpath(self.real_paths.get(second, second))

    def has_files(self, name: str) -> bool:
        return self.sizes.get(name, Size()).has_files

    def has_volume(self, name: str) -> bool:
        return name in self.local_volumes or bool(self.holders(name))

    def holders(self, name: str) -> list[Node]:
        """Return the nodes that have the volume itself, this node first. Those whose tasks use it exclude the rest."""
        nodes = [node for node in self.nodes if reported_volume(node, name) is not None]
        in_use = [node for node in nodes if node.id in self._users(name)]
        return sorted(in_use or nodes, key=lambda node: node.id != self.node_id)

    def node_to_export_from(self, name: str) -> str:
        """Return a node's id if the tasks tell which of several volumes is meant. Otherwise the managers decide."""
        has_several = sum(reported_volume(node, name) is not None for node in self.nodes) > 1
        return self.holders(name)[0].id if has_several and self._users(name) else ""

    def _users(self, name: str) -> set[str]:
        """Return the ids of the nodes on which a task of the stack uses the volume."""
        tasks = (task for task in self.tasks if task.node_id and not is_terminal(task))
        return {task.node_id for task in tasks if any(mount.source == name for mount in task.spec.container.mounts)}


def reported_volume(node: Node, name: str) -> Volume | None:
    """Return the node's description of the volume, unless it has none, or only a copy."""
    return next((volume for volume in node.description.volumes if volume.name == name and not volume.is_copy), None)
