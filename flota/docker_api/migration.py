"""Plans the migration from a Docker swarm to this flota swarm. Pure.

The plan lists registry settings, networks, configs, secrets and services in creation order. References use names,
because ids differ between swarms. Docker's API does not expose the data of volumes or secrets, so volumes are not
copied and the user supplies the secrets.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from typing import Any

from flota.docker_api.docker_swarm import DockerSwarm, Json
from flota.docker_api.migration_data import Hold, VolumesHere, hold_of
from flota.docker_api.migration_differences import differences, make_portable
from flota.docker_api.migration_traefik import Traefik
from flota.docker_api.translation import requests
from flota.docker_api.translation.fields import Fields
from flota.rpc.errors import FlotaError
from flota.specs.errors import SpecError
from flota.specs.messages.command_lines import shell_words
from flota.specs.routing.reverse_proxy import place_of
from flota.specs.rules.images import check_insecure_registry, check_mirror
from flota.specs.services.ineffective import clean_overlay, clean_service
from flota.specs.syntax.traefik import follow_labels, proxy_among, reads_labels, web_port
from flota.specs.volumes.missing_source import has_docker_socket
from flota.v1.specs_pb2 import ClusterSpec, ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from flota.v1.types_pb2 import Mount

# An object's kind and name.
type Key = tuple[str, str]
_DRIVERS = ("overlay", "macvlan", "ipvlan")
MIRROR, INSECURE = "registry mirror", "insecure registry"


@dataclass(frozen=True)
class ThisSwarm:
    """What exists in this swarm before the migration."""

    # By kind, which also includes "volume" for those with data.
    names: Mapping[str, Collection[str]] = field(default_factory=dict)
    services: Mapping[str, ServiceSpec] = field(default_factory=dict)
    # By id.
    network_names: Mapping[str, str] = field(default_factory=dict)
    seeded_volumes: Collection[str] = ()
    # The names of Traefik's entry points that configs define.
    entry_points: Collection[str] = ()

    def has(self, kind: str, name: str) -> bool:
        return name in self.names.get(kind, ())


@dataclass(frozen=True)
class Step:
    """One object to migrate, created from `spec`. If it cannot be migrated, `spec` is None and `why` is the reason."""

    kind: str
    name: str
    # Only the registry settings of a ClusterSpec are used. They are added to this swarm's settings.
    spec: ClusterSpec | NetworkSpec | ConfigSpec | SecretSpec | ServiceSpec | None
    why: str = ""
    # The object already exists in this swarm.
    exists: bool = False
    # Notes for the user about differences and manual steps.
    notes: tuple[str, ...] = ()
    # The migration can proceed without this step.
    optional: bool = False
    # The object is left out on purpose.
    is_skipped: bool = False
    # The settings in which the existing service differs from Docker's.
    differences: tuple[str, ...] = ()
    # For a stopped service: what finishes its move.
    hold: Hold = field(default_factory=Hold)

    @property
    def commands(self) -> tuple[str, ...]:
        return self.hold.commands(self.name)

    @property
    def key(self) -> Key:
        return self.kind, self.name


@dataclass(frozen=True)
class MigrationPlan:
    """All steps, in their order, and further notes for the user."""

    steps: list[Step]
    notes: list[str]

    @property
    def blocked(self) -> list[Step]:
        """Steps that cannot be done."""
        return [step for step in self.steps if step.spec is None and not step.exists and not step.optional]


def plan(
    source: DockerSwarm,
    here: ThisSwarm,
    secrets: Mapping[str, bytes],
    skipped: Collection[Key] = (),
    refused: Mapping[Key, str] | None = None,
) -> MigrationPlan:
    """Plan the migration.

    `secrets` is the data that the user supplied, and `skipped` what the user leaves out. `refused` has the leader's
    reasons against objects of an earlier plan.
    """

    def decided(step: Step) -> Step:
        if step.key in skipped and not step.exists:
            return Step(step.kind, step.name, None, optional=True, is_skipped=True)
        if refused and step.key in refused:
            return Step(step.kind, step.name, None, refused[step.key])
        return step

    names = {each.get("Id", ""): each.get("Name", "") for each in source.networks}
    configurations = {each.get("Name", ""): each for each in source.networks if each.get("ConfigOnly")}
    services = [decided(_service(each, source, here, names)) for each in source.services]
    needed = {key for step in services for key in _needs(step)}
    steps = _registries(source.info.get("RegistryConfig") or {}, here)
    steps += [_network(each, here, configurations) for each in source.networks if _is_ours(each)]
    steps += [_config(each, here) for each in source.configs]
    steps += [_secret(each, here, secrets, needed) for each in source.secrets]
    steps = list(map(decided, steps))
    missing = {step.key for step in steps if step.spec is None and not step.exists}
    steps += [_unless_lacking(step, missing) for step in services]
    specs = [step.spec for step in steps if isinstance(step.spec, ServiceSpec)]
    proxies = [spec for spec in specs if web_port(spec) or reads_labels(spec)]
    # A Traefik that is here already applies its own rules.
    traefik = Traefik.among(one for one in source.services if not here.has("service", _name(one)))
    return MigrationPlan([_with_routes(step, proxies, traefik, here) for step in steps], _labels(source.nodes))


def _name(given: Json) -> str:
    return str((given.get("Spec") or {}).get("Name", ""))


def _with_routes(step: Step, proxies: list[ServiceSpec], traefik: Traefik | None, here: ThisSwarm) -> Step:
    """Convert a service's Traefik labels to routes, unless one of the `proxies` will handle the labels."""
    if not isinstance(step.spec, ServiceSpec):
        return step
    warnings = follow_labels(step.spec, ServiceSpec(), proxy_among(step.spec, proxies))
    if traefik is not None and (why := traefik.refusal(step.spec, here.entry_points)):
        return Step("service", step.name, None, why)
    places = ", ".join(dict.fromkeys(map(place_of, step.spec.routes)))
    routes = [f"its labels for Traefik become routes: {places}"] if places else []
    return replace(step, notes=(*step.notes, *routes, *warnings))


def _registries(config: Json, here: ThisSwarm) -> list[Step]:
    """Convert the source daemon's `registry-mirrors` and `insecure-registries` to swarm-wide settings."""
    insecure = [name for name, one in (config.get("IndexConfigs") or {}).items() if one.get("Secure") is False]
    insecure += [one for one in config.get("InsecureRegistryCIDRs") or () if not _is_loopback(one)]
    mirrors = [one.rstrip("/") for one in config.get("Mirrors") or ()]
    steps = []
    for kind, names, check in ((MIRROR, mirrors, check_mirror), (INSECURE, insecure, check_insecure_registry)):
        for name in dict.fromkeys(names):
            try:
                check(name)
            except SpecError as error:
                # Strip the credentials that older daemons allow in the URL.
                steps.append(Step(kind, name.rpartition("@")[2], None, str(error), optional=True))
                continue
            spec = ClusterSpec(registry_mirrors=[name]) if kind == MIRROR else ClusterSpec(insecure_registries=[name])
            exists = here.has(kind, name)
            steps.append(Step(kind, name, None if exists else spec, exists=exists))
    return steps


def _is_loopback(addresses: str) -> bool:
    """Whether a CIDR range is loopback. Docker always lists these as insecure; flota needs no setting for them."""
    with suppress(ValueError):
        return ip_network(addresses, strict=False).is_loopback
    return False


def _is_ours(network: Json) -> bool:
    return network.get("Scope") == "swarm" and network.get("Driver") in _DRIVERS and not network.get("Ingress")


def _network(given: Json, here: ThisSwarm, configurations: Mapping[str, Json]) -> Step:
    name = given.get("Name", "")
    if here.has("network", name):
        return Step("network", name, None, exists=True)
    # Every network of a swarm has IPv4, but Docker 28.0 to 28.2 report otherwise.
    given = given | {"EnableIPv4": None}
    if given["Driver"] != "overlay":
        # In a Docker swarm, each node keeps a macvlan or ipvlan network's settings in a config-only network. Use the
        # settings of the queried node.
        configuration = configurations.get((given.get("ConfigFrom") or {}).get("Network", ""), given)
        lan = {"ConfigFrom": None, "Options": configuration.get("Options"), "IPAM": configuration.get("IPAM")}
        notes = [
            "one range for all nodes: its containers in Docker have to be gone first, or addresses are given twice"
        ]
        return _step("network", name, lambda: requests.network_spec(Fields(given | lan)), notes)
    notes = []
    options = {key: value for key, value in (given.get("Options") or {}).items() if "vxlanid" not in key}
    if subnets := [each["Subnet"] for each in (given.get("IPAM") or {}).get("Config") or () if each.get("Subnet")]:
        # Docker's API does not tell a declared subnet from one that Docker has chosen.
        notes.append(f"it gets a new subnet; to keep {' and '.join(subnets)}, create it first with --subnet")
    overlay = Fields(given | {"Options": options, "IPAM": None})
    step = _step("network", name, lambda: requests.network_spec(overlay), notes)
    return replace(step, notes=(*notes, *clean_overlay(step.spec))) if isinstance(step.spec, NetworkSpec) else step


def _config(given: Json, here: ThisSwarm) -> Step:
    spec = given.get("Spec") or {}
    name = spec.get("Name", "")
    if here.has("config", name):
        return Step("config", name, None, exists=True)
    return _step("config", name, lambda: requests.config_spec(Fields(spec)), [])


def _secret(given: Json, here: ThisSwarm, secrets: Mapping[str, bytes], needed: Collection[Key]) -> Step:
    spec = given.get("Spec") or {}
    name = spec.get("Name", "")
    if here.has("secret", name):
        return Step("secret", name, None, exists=True)
    if name not in secrets and ("secret", name) not in needed:
        why = f"no service to create uses it; to copy it: --secret {name}=FILE"
        return Step("secret", name, None, why, optional=True, is_skipped=True)
    if name not in secrets:
        return Step("secret", name, None, f"Docker does not give its data away: --secret {name}=FILE")

    def made() -> SecretSpec:
        secret = requests.secret_spec(Fields(spec | {"Data": ""}))
        secret.data = secrets[name]
        return secret

    return _step("secret", name, made, [])


def _service(given: Json, source: DockerSwarm, here: ThisSwarm, networks: Mapping[str, str]) -> Step:
    spec = given.get("Spec") or {}
    name = spec.get("Name", "")
    step = _step("service", name, lambda: requests.service_spec(Fields(spec)), [])
    if not isinstance(step.spec, ServiceSpec):
        return Step("service", name, None, exists=True) if here.has("service", name) else step
    service = step.spec
    make_portable(service.task, networks)
    notes = [*clean_service(service), *_service_notes(service, source, here)]
    volumes = VolumesHere(here.names.get("volume", ()), here.seeded_volumes)
    hold = hold_of(service, given.get("ID", ""), source, volumes)
    if here.has("service", name):
        return _existing_service(service, hold, here)
    if not hold.reasons:
        return Step("service", name, service, notes=tuple(notes))
    service.stopped = True
    notes.insert(0, f"it is created stopped: {'; '.join(dict.fromkeys(hold.reasons))}")
    return Step("service", name, service, notes=tuple(notes), hold=hold)


def _existing_service(in_docker: ServiceSpec, hold: Hold, here: ThisSwarm) -> Step:
    """The step of a service that stays as it is. While it is stopped, the step has the commands that remain."""
    name = in_docker.annotations.name
    step = Step("service", name, None, exists=True)
    if (existing := here.services.get(name)) is None:
        return step
    remaining = hold if existing.stopped else Hold()
    return replace(step, differences=tuple(differences(in_docker, existing, here.network_names)), hold=remaining)


def _needs(step: Step) -> list[Key]:
    """The objects that a service to create refers to."""
    if not isinstance(step.spec, ServiceSpec):
        return []
    task = step.spec.task
    needed = [("network", each.target) for each in task.networks]
    needed += [("secret", each.secret_name) for each in task.container.secrets]
    return needed + [("config", each.config_name) for each in task.container.configs]


def _unless_lacking(step: Step, missing: Collection[Key]) -> Step:
    if lacking := [" ".join(key) for key in _needs(step) if key in missing]:
        return Step("service", step.name, None, f"it needs {', '.join(lacking)}, which cannot be made")
    return step


def _service_notes(service: ServiceSpec, source: DockerSwarm, here: ThisSwarm) -> list[str]:
    notes = []
    for mount in service.task.container.mounts:
        if mount.type == Mount.TYPE_BIND and not has_docker_socket(mount.source):
            notes.append(f"the data of path {mount.source} stays on Docker's nodes")
        elif mount.type == Mount.TYPE_VOLUME and here.has("volume", mount.source):
            notes.append(f"volume {mount.source} is here already")
    notes += [
        f"constraint {each!r} refers to nodes of the Docker swarm"
        for each in service.task.placement.constraints
        if each.strip().lower().startswith(("node.id", "node.hostname", "node.ip"))
    ]
    if _is_local_image(image := service.task.container.image, source):
        notes.append(
            f"its image may be only in Docker; to copy it: docker save {shell_words(image)} | flota image load"
        )
    return notes


def _is_local_image(image: str, source: DockerSwarm) -> bool:
    """Whether Docker has the image, and no sign that it is in a registry."""
    tag = image if ":" in image.rpartition("/")[2] else f"{image}:latest"
    # containerd's image store also gives a digest to an image that was never pushed.
    has_own_digests = "io.containerd.snapshotter" in str(source.info.get("DriverStatus"))
    held = (each for each in source.images if tag in (each.get("RepoTags") or ()))
    return any(has_own_digests or not each.get("RepoDigests") for each in held)


def _labels(nodes: list[Json]) -> list[str]:
    """Commands that set the node labels that placement constraints use."""
    found = []
    for node in nodes:
        labels = (node.get("Spec") or {}).get("Labels") or {}
        hostname = (node.get("Description") or {}).get("Hostname", "")
        if labels:
            flags = (word for key, value in sorted(labels.items()) for word in ("--label-add", f"{key}={value}"))
            found.append(shell_words("flota", "node", "update", *flags, hostname))
    return found


def _step(kind: str, name: str, make: Any, notes: list[str]) -> Step:
    try:
        return Step(kind, name, make(), notes=tuple(notes))
    except FlotaError as refusal:
        return Step(kind, name, None, str(refusal))
