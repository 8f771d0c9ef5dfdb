"""Resolves what a service or a task mounts into claims. Every rule about data reads these. Pure.

A claim is storage that can hold data beyond the task's end. A tmpfs, an image, an unnamed volume, a socket and a file
that describes the node are none. writers.py says how many tasks write to a claim, and what happens when its node is
lost. The leader adds its home (manager/homes/placement/homes.py).
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from flota.specs.volumes.implicit import implicit_mounts
from flota.v1.objects_pb2 import Service, Task
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.types_pb2 import Mount

_NOT_STORAGE = ("/dev/", "/proc/", "/run/", "/sys/", "/var/run/")
# Files that describe the node. Compose files often mount them without `:ro`.
_NODE_SETTINGS = (
    "/etc/group", "/etc/hostname", "/etc/hosts", "/etc/localtime", "/etc/machine-id", "/etc/os-release", "/etc/passwd",
    "/etc/resolv.conf", "/etc/timezone", "/lib/modules",
)  # fmt: skip


class Kind(Enum):
    """What the storage is."""

    # A named volume without driver options, which flota can copy and move.
    PLAIN = auto()
    # A named volume whose `device` is a path or a disk, so that other nodes may not see the same data.
    DEVICE = auto()
    # A named volume on a server, whose data outlives the nodes.
    SHARE = auto()
    # A path of the node.
    BIND = auto()


class Scope(Enum):
    """Which tasks get the same name, by the templates in it."""

    TASK = auto()
    NODE = auto()
    SLOT = auto()
    SERVICE = auto()

    @property
    def is_lasting(self) -> bool:
        """Whether a replacement task gets the same name on any node."""
        return self is Scope.SLOT or self is Scope.SERVICE


class Claim(NamedTuple):
    """A mount that can hold data."""

    mount: Mount
    kind: Kind
    scope: Scope

    @property
    def source(self) -> str:
        """The volume's name or the path, with its templates."""
        return self.mount.source

    @property
    def is_volume(self) -> bool:
        return self.kind is not Kind.BIND

    @property
    def is_written(self) -> bool:
        return not self.mount.read_only

    @property
    def is_per_slot(self) -> bool:
        """Whether each slot has its own, perhaps on each node."""
        return self.scope is not Scope.TASK and "{{" in self.source and ".Task.Slot" in self.source


class Claims(tuple[Claim, ...]):
    """Claims, in the order of their mounts. The selections can be chained: `claims.volumes.written`."""

    __slots__ = ()

    @property
    def written(self) -> Claims:
        return Claims(one for one in self if one.is_written)

    @property
    def touched(self) -> Claims:
        """Those that the task writes to or creates."""
        return Claims(one for one in self if one.is_written or one.mount.bind_create_source)

    @property
    def reusable(self) -> Claims:
        """Those that another task on the same node finds under the same name."""
        return Claims(one for one in self if one.scope is not Scope.TASK)

    @property
    def lasting(self) -> Claims:
        """Those that a replacement task finds under the same name."""
        return Claims(one for one in self if one.scope.is_lasting)

    @property
    def volumes(self) -> Claims:
        """The lasting named volumes."""
        return Claims(one for one in self if one.is_volume and one.scope.is_lasting)

    @property
    def binds(self) -> Claims:
        """The lasting bind mounts."""
        return Claims(one for one in self if not one.is_volume and one.scope.is_lasting)

    @property
    def mounts(self) -> list[Mount]:
        return [one.mount for one in self]

    @property
    def sources(self) -> set[str]:
        return {one.source for one in self}


type Claimant = Service | Task | ServiceSpec | TaskSpec
_NO_CLAIMS = Claims()


def claims_of(claimant: Claimant) -> Claims:
    """Return the claims of a service or a task. This is the only function that knows where claims come from.

    A spec has only those that the user has declared. A rule that places or protects data passes the service or the
    task, so that it also covers storage which is recorded outside the spec.
    """
    return claims_in(mounts) if (mounts := all_mounts(claimant)) else _NO_CLAIMS


def all_mounts(claimant: Claimant) -> Sequence[Mount]:
    """Return the mounts of the spec, and those of a service's or task's implicit volumes."""
    if isinstance(claimant, Task):
        declared = claimant.spec.container.mounts
        return [*declared, *claimant.implicit_mounts] if claimant.implicit_mounts else declared
    if isinstance(claimant, Service):
        declared = claimant.spec.task.container.mounts
        return [*declared, *implicit_mounts(claimant)] if claimant.implicit_volumes else declared
    return (claimant.task if isinstance(claimant, ServiceSpec) else claimant).container.mounts


def claims_in(mounts: Iterable[Mount]) -> Claims:
    """Classify the mounts, and leave out those that hold no data."""
    return Claims(Claim(one, kind, scope_of(one.source)) for one in mounts if (kind := _kind_of(one)) is not None)


def keeps_writes(mount: Mount) -> bool:
    """Whether the mount is a written claim."""
    return not mount.read_only and _kind_of(mount) is not None


def _kind_of(mount: Mount) -> Kind | None:
    if not (source := mount.source):
        return None
    if mount.type == Mount.TYPE_BIND:
        describes_node = source.rstrip("/") in _NODE_SETTINGS or f"{source}/".startswith(_NOT_STORAGE)
        return None if describes_node or source.endswith(".sock") else Kind.BIND
    return volume_kind(mount.volume_driver.options) if mount.type == Mount.TYPE_VOLUME else None


def volume_kind(options: Mapping[str, str]) -> Kind | None:
    """Classify a named volume by its driver options, which a mount or a node's report has. None is for a tmpfs."""
    if not options:
        return Kind.PLAIN
    if options.get("type") == "tmpfs":
        return None
    device = options.get("device", "")
    return Kind.DEVICE if device.startswith(("/", "UUID=", "LABEL=")) and not device.startswith("//") else Kind.SHARE


def scope_of(source: str) -> Scope:
    """Return the narrowest scope of the templates in a name or a path."""
    if "{{" not in source:
        return Scope.SERVICE
    if ".Task.ID" in source or ".Task.Name" in source:
        return Scope.TASK
    if ".Node." in source:
        return Scope.NODE
    return Scope.SLOT if ".Task.Slot" in source else Scope.SERVICE
