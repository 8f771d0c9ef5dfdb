"""Plans the migration from a Docker swarm to this flota swarm. Pure.

The plan lists registry settings, networks, configs, secrets and services in creation order. References use names,
because ids differ between swarms. Docker's API does not expose the data of volumes or secrets, so volumes are not
copied and the user supplies the secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from typing import Any

from flota.docker_api.translation import requests
from flota.docker_api.translation.fields import Fields
from flota.rpc.errors import FlotaError
from flota.specs.errors import SpecError
from flota.specs.ineffective import clean_overlay, clean_service
from flota.specs.rules.images import check_insecure_registry, check_mirror
from flota.specs.syntax.traefik import follow_labels, web_port
from flota.v1.reverse_proxy import place_of
from flota.v1.specs_pb2 import ClusterSpec, ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from flota.v1.types_pb2 import Mount

Json = dict[str, Any]
_DRIVERS = ("overlay", "macvlan", "ipvlan")
MIRROR, INSECURE = "registry mirror", "insecure registry"
KINDS = ("network", "config", "secret", "service")


@dataclass(frozen=True)
class DockerSwarm:
    """Docker's API responses that describe a swarm: GET /networks, /configs, /secrets, /services, /nodes, /info."""

    networks: list[Json] = field(default_factory=list)
    configs: list[Json] = field(default_factory=list)
    secrets: list[Json] = field(default_factory=list)
    services: list[Json] = field(default_factory=list)
    nodes: list[Json] = field(default_factory=list)
    info: Json = field(default_factory=dict)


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


@dataclass(frozen=True)
class MigrationPlan:
    """All steps, in their order, and further notes for the user."""

    steps: list[Step]
    notes: list[str]

    @property
    def blocked(self) -> list[Step]:
        """Steps that cannot be done."""
        return [step for step in self.steps if step.spec is None and not step.exists and not step.optional]


def plan(source: DockerSwarm, here: Mapping[str, set[str]], secrets: Mapping[str, bytes]) -> MigrationPlan:
    """Plan the migration.

    `here` holds the names that already exist in this swarm, by kind. `secrets` is the data that the user supplied.
    """
    names = {each.get("Id", ""): each.get("Name", "") for each in source.networks}
    configurations = {each.get("Name", ""): each for each in source.networks if each.get("ConfigOnly")}
    steps = _registries(source.info.get("RegistryConfig") or {}, here)
    steps += [_network(each, here, configurations) for each in source.networks if _is_ours(each)]
    steps += [_config(each, here) for each in source.configs]
    steps += [_secret(each, here, secrets) for each in source.secrets]
    missing = {(step.kind, step.name) for step in steps if step.spec is None and not step.exists}
    steps += [_service(each, here, names, missing) for each in source.services]
    specs = [step.spec for step in steps if isinstance(step.spec, ServiceSpec)]
    proxy = next((spec.annotations.name for spec in specs if web_port(spec)), "")
    return MigrationPlan([_with_routes(step, proxy) for step in steps], _labels(source.nodes))


def _with_routes(step: Step, proxy: str) -> Step:
    """Convert a service's Traefik labels to routes, unless the service named `proxy` will handle the labels."""
    if not isinstance(step.spec, ServiceSpec):
        return step
    warnings = follow_labels(step.spec, ServiceSpec(), proxy)
    places = ", ".join(dict.fromkeys(map(place_of, step.spec.routes)))
    routes = [f"its labels for Traefik become routes: {places}"] if places else []
    return replace(step, notes=(*step.notes, *routes, *warnings))


def _registries(config: Json, here: Mapping[str, set[str]]) -> list[Step]:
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
            exists = name in here.get(kind, ())
            steps.append(Step(kind, name, None if exists else spec, exists=exists))
    return steps


def _is_loopback(addresses: str) -> bool:
    """Whether a CIDR range is loopback. Docker always lists these as insecure; flota needs no setting for them."""
    with suppress(ValueError):
        return ip_network(addresses, strict=False).is_loopback
    return False


def _is_ours(network: Json) -> bool:
    return network.get("Scope") == "swarm" and network.get("Driver") in _DRIVERS and not network.get("Ingress")


def _network(given: Json, here: Mapping[str, set[str]], configurations: Mapping[str, Json]) -> Step:
    name = given.get("Name", "")
    if name in here["network"]:
        return Step("network", name, None, exists=True)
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
    if (given.get("IPAM") or {}).get("Config"):
        notes.append("it gets a new subnet")
    overlay = Fields(given | {"Options": options, "IPAM": None})
    step = _step("network", name, lambda: requests.network_spec(overlay), notes)
    return replace(step, notes=(*notes, *clean_overlay(step.spec))) if isinstance(step.spec, NetworkSpec) else step


def _config(given: Json, here: Mapping[str, set[str]]) -> Step:
    spec = given.get("Spec") or {}
    name = spec.get("Name", "")
    if name in here["config"]:
        return Step("config", name, None, exists=True)
    return _step("config", name, lambda: requests.config_spec(Fields(spec)), [])


def _secret(given: Json, here: Mapping[str, set[str]], secrets: Mapping[str, bytes]) -> Step:
    spec = given.get("Spec") or {}
    name = spec.get("Name", "")
    if name in here["secret"]:
        return Step("secret", name, None, exists=True)
    if name not in secrets:
        return Step("secret", name, None, f"Docker does not give its data away: --secret {name}=FILE")

    def made() -> SecretSpec:
        secret = requests.secret_spec(Fields(spec | {"Data": ""}))
        secret.data = secrets[name]
        return secret

    return _step("secret", name, made, [])


def _service(
    given: Json, here: Mapping[str, set[str]], networks: Mapping[str, str], missing: set[tuple[str, str]]
) -> Step:
    spec = given.get("Spec") or {}
    name = spec.get("Name", "")
    if name in here["service"]:
        return Step("service", name, None, exists=True)
    step = _step("service", name, lambda: requests.service_spec(Fields(spec)), [])
    if not isinstance(step.spec, ServiceSpec):
        return step
    service = step.spec
    task = service.task
    for attachment in task.networks:
        attachment.target = networks.get(attachment.target, attachment.target)
    for secret in task.container.secrets:
        secret.secret_id = ""
    for config in task.container.configs:
        config.config_id = ""
    needed = [("network", each.target) for each in task.networks]
    needed += [("secret", each.secret_name) for each in task.container.secrets]
    needed += [("config", each.config_name) for each in task.container.configs]
    lacking = [f"{kind} {wanted}" for kind, wanted in needed if (kind, wanted) in missing]
    if lacking:
        return Step("service", name, None, f"it needs {', '.join(lacking)}, which cannot be made")
    return Step("service", name, service, notes=(*clean_service(service), *_service_notes(service)))


def _service_notes(service: ServiceSpec) -> list[str]:
    notes = []
    kinds = {Mount.TYPE_BIND: "path", Mount.TYPE_VOLUME: "volume"}
    notes += [
        f"the data of {kinds[mount.type]} {mount.source} stays on Docker's nodes"
        for mount in service.task.container.mounts
        if mount.type in kinds and mount.source
    ]
    notes += [
        f"constraint {each!r} refers to nodes of the Docker swarm"
        for each in service.task.placement.constraints
        if each.strip().lower().startswith(("node.id", "node.hostname", "node.ip"))
    ]
    return notes


def _labels(nodes: list[Json]) -> list[str]:
    """Commands that set the node labels that placement constraints use."""
    found = []
    for node in nodes:
        labels = (node.get("Spec") or {}).get("Labels") or {}
        hostname = (node.get("Description") or {}).get("Hostname", "")
        if labels:
            flags = " ".join(f"--label-add {key}={value}" for key, value in sorted(labels.items()))
            found.append(f"flota node update {flags} {hostname}")
    return found


def _step(kind: str, name: str, make: Any, notes: list[str]) -> Step:
    try:
        return Step(kind, name, make(), notes=tuple(notes))
    except FlotaError as refusal:
        return Step(kind, name, None, str(refusal))
