"""The desired and the existing objects of a stack. Managers import this too, so it needs no Compose parser."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from flota.specs.findings import Finding, Severity, at_least, by_severity
from flota.specs.versions import File, mounted_by, named_by
from flota.stacks.errors import one_line
from flota.v1.findings_pb2 import FileLocation
from flota.v1.objects_pb2 import Config, Network, Node, Secret, Service
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from flota.v1.stack_pb2 import ProjectPaths, StackOrigin, StackRevision, StackSource, StackSpec

if TYPE_CHECKING:
    from flota.stacks.project_files import Shipment
    from flota.stacks.translation.builds import Build

# More than a Compose project can declare (compose/limits.py).
MAX_OBJECTS, MAX_REQUEST_BYTES = 60_000, 256 << 20
# A Compose source above this size is not stored.
MAX_SOURCE_BYTES = 256 << 10
_MAX_WARNINGS, _MAX_WARNING = 50, 500


def storable(warnings: Iterable[str]) -> list[Finding]:
    """The findings as a revision keeps them: single lines, limited in number and length, and without hints."""
    kept = by_severity(warnings)[:_MAX_WARNINGS]
    return [finding.edited(lambda text: one_line(text[:_MAX_WARNING])) for finding in kept]


@dataclass(frozen=True)
class RelativeMount:
    """A bind mount that the files give with a relative source. `service` has the stack's prefix."""

    service: str
    target: str
    # Absolute, and as the project names it.
    source: str
    shown: str
    writes: bool
    # None if the files do not set it.
    create_host_path: bool | None
    # The names that the volume of this folder can have.
    volumes: tuple[str, ...]


@dataclass
class Stack:
    """The desired objects of a stack.

    Services are in the order of their deployment; all names are those in the cluster.
    """

    name: str
    services: list[ServiceSpec] = field(default_factory=list)
    networks: list[NetworkSpec] = field(default_factory=list)
    secrets: list[SecretSpec] = field(default_factory=list)
    configs: list[ConfigSpec] = field(default_factory=list)
    # Objects that must exist already: (network, secret or config; name).
    external: list[tuple[str, str]] = field(default_factory=list)
    # By service name: the settings that additions.py applies.
    additions: dict[str, StackSpec.Additions] = field(default_factory=dict)
    # The images to build first, if images are built.
    builds: list[Build] = field(default_factory=list)
    # The keys of the services whose `build` is not among them, and of those among these that have no `image`.
    unbuilt: list[str] = field(default_factory=list)
    unbuilt_without_image: set[str] = field(default_factory=set)
    warnings: list[str] = field(default_factory=list)
    # Image names that several services use for different builds.
    ambiguous_images: set[str] = field(default_factory=set)
    # The Compose source, which is stored with the revision.
    source: StackSource | None = None
    # The mounts that the files give with a relative source, whether or not they are replaced.
    relative_mounts: list[RelativeMount] = field(default_factory=list)
    # The files to ship first, if relative bind mounts are replaced.
    shipments: list[Shipment] = field(default_factory=list)
    # The data folders that have data on the deploying machine, by volume name.
    local_data: dict[str, str] = field(default_factory=dict)
    # As in StackSpec.
    locations: dict[str, FileLocation] = field(default_factory=dict)
    explicit_restarts: list[str] = field(default_factory=list)
    unnamed_replicas: set[str] = field(default_factory=set)
    behind_traefik: list[str] = field(default_factory=list)
    unapplied: dict[str, str] = field(default_factory=dict)
    lists_unapplied: bool = True
    applied_keys: set[str] = field(default_factory=set)
    lists_keys: bool = True
    restarts_with: dict[str, list[str]] = field(default_factory=dict)
    origin: StackOrigin | None = None
    project_paths: ProjectPaths | None = None
    requires_sources: bool = False
    # On the leader: the folders to create before the deploy, each with its node.
    new_folders: dict[str, Node] = field(default_factory=dict)
    # The revision that a rollback restores. Its names are those of exact versions.
    restored: StackRevision | None = None

    @property
    def specs(self) -> list[ServiceSpec | NetworkSpec | SecretSpec | ConfigSpec]:
        """The specs of all the stack's objects."""
        return [*self.services, *self.networks, *self.secrets, *self.configs]

    def undeclared(self, kind: str) -> set[str]:
        """The names of the secrets, or of the configs, that the stack uses without giving their content."""
        names = named_by(self.services, kind) | {name for word, name in self.external if word == kind}
        return names - {spec.annotations.name for spec in getattr(self, f"{kind}s")}

    @property
    def notes(self) -> list[Finding]:
        """The harmless findings from reading the files."""
        return storable(text for text in self.warnings if Finding.of(text).severity == Severity.NOTE)

    def located(self, finding: Finding) -> Finding:
        """Return a finding of the leader with the line of its key, or else with that of its service."""
        location = self.locations.get(f"{finding.service}/{finding.key}") or self.locations.get(finding.service)
        if location is None or finding.file:
            return finding
        return finding.but(file=one_line(location.file[:_MAX_WARNING]), line=location.line)

    def build_of(self, spec: ServiceSpec) -> Build | None:
        """Return the build that makes a service's image, if there is one."""
        service = spec.annotations.name.removeprefix(f"{self.name}_")
        return next((one for one in self.builds if service in one.services), None)

    @classmethod
    def from_message(cls, name: str, spec: StackSpec) -> Stack:
        """The stack that a client has sent."""
        external = [(each.kind, each.name) for each in spec.external]
        stack = cls(name, list(spec.services), list(spec.networks), list(spec.secrets), list(spec.configs), external)
        stack.warnings += [*spec.warnings, *map(Finding.from_message, spec.notes)]
        stack.locations = dict(spec.locations)
        stack.explicit_restarts = list(spec.explicit_restarts)
        stack.unnamed_replicas = set(spec.unnamed_replicas)
        stack.behind_traefik = list(spec.behind_traefik)
        stack.unapplied, stack.lists_unapplied = dict(spec.unapplied), spec.lists_unapplied
        stack.applied_keys, stack.lists_keys = set(spec.applied_keys), spec.lists_keys
        stack.restarts_with = {service: list(others.names) for service, others in spec.restarts_with.items()}
        stack.additions = dict(spec.additions)
        stack.source = spec.compose if spec.HasField("compose") else None
        stack.origin = spec.origin if spec.HasField("origin") else None
        stack.project_paths = spec.project_paths if spec.HasField("project_paths") else None
        stack.requires_sources = spec.requires_sources
        return stack

    def to_message(self) -> StackSpec:
        """Return the message with the parts of the stack that the managers need."""
        external = [StackSpec.External(kind=kind, name=name) for kind, name in self.external]
        return StackSpec(
            services=self.services,
            networks=self.networks,
            secrets=self.secrets,
            configs=self.configs,
            external=external,
            warnings=storable(at_least(Severity.WARNING, self.warnings)),
            notes=[note.to_message() for note in self.notes],
            locations=self.locations,
            explicit_restarts=self.explicit_restarts,
            unnamed_replicas=sorted(self.unnamed_replicas),
            behind_traefik=self.behind_traefik,
            unapplied=self.unapplied,
            lists_unapplied=self.lists_unapplied,
            applied_keys=sorted(self.applied_keys),
            lists_keys=self.lists_keys,
            restarts_with={name: StackSpec.Services(names=others) for name, others in self.restarts_with.items()},
            additions=self.additions,
            compose=self.source,
            origin=self.origin,
            project_paths=self.project_paths,
            requires_sources=self.requires_sources,
        )


@dataclass
class StackState:
    """The stack's existing objects, by name; and all networks, by id, as services refer to them by id."""

    services: Mapping[str, Service] = field(default_factory=dict)
    networks: Mapping[str, Network] = field(default_factory=dict)
    secrets: Mapping[str, Secret] = field(default_factory=dict)
    configs: Mapping[str, Config] = field(default_factory=dict)
    all_networks: Mapping[str, Network] = field(default_factory=dict)
    # The number of tasks of each service, by name.
    tasks: Mapping[str, int] = field(default_factory=dict)
    # The names of the jobs and one-shot services whose last run has failed.
    failed_jobs: Collection[str] = ()
    # Whether the deploy can turn an existing service into a job.
    converts_to_jobs: bool = False
    # The services whose backup commands an operator may have set, and to which the deploy may give host access.
    untrusted_commands: Collection[str] = ()
    # By (kind, name): the version that the leader has resolved for a name whose content the files do not give.
    resolved: Mapping[tuple[str, str], str] = field(default_factory=dict)

    def files(self, kind: str) -> Mapping[str, File]:
        """The stack's secrets, or its configs."""
        return self.secrets if kind == "secret" else self.configs

    def mounted(self, kind: str) -> set[str]:
        """The names of the secrets, or of the configs, that the stack's services mount."""
        return mounted_by((service.spec for service in self.services.values()), kind)

    @property
    def used_secrets(self) -> set[str]:
        """The names of the secrets that the stack's services refer to."""
        return self.mounted("secret")

    def __bool__(self) -> bool:
        """Whether the stack has any object."""
        return bool(self.services or self.networks or self.secrets or self.configs)
