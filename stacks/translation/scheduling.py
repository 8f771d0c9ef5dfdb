"""Converts `deploy:` to messages: mode, resources, restarts, updates, placement, endpoint."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from flota.specs import constraints
from flota.specs.syntax.devices import GPU
from flota.specs.syntax.ports import INTERFACE, PROXY_PROTOCOL, host_address
from flota.specs.syntax.units import duration_message, parse_cpus, parse_duration
from flota.specs.words import words
from flota.stacks.compose.tree import Map, Spot
from flota.stacks.translation.gpus import gpu_count
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import (
    EndpointSpec,
    GenericResource,
    Placement,
    PortConfig,
    ResourceRequirements,
    RestartPolicy,
    UpdateConfig,
)

# Common in files, but without effect: tasks are spread evenly over nodes anyway.
SPREAD_OVER_NODES = ("node.id", "node.hostname")


def set_deploy(spec: ServiceSpec, service: Map, spot: Spot) -> None:
    """Apply `deploy:` and `ports:` of a service. Raises ComposeError."""
    deploy: Map = service.get("deploy", Map(spot.place))
    _set_mode(spec, deploy, spot.of(service, "deploy"))
    _set_resources(spec.task.resources, deploy)
    generic, gpus = spec.task.resources.reservations.generic, gpu_count(service, deploy, spot)
    if gpus and not any(each.kind == GPU for each in generic):
        generic.add(kind=GPU, count=gpus)
    _set_restart(spec.task.restart, deploy.get("restart_policy", {}))
    _set_placement(spec.task.placement, deploy.get("placement", {}))
    for phase in ("update", "rollback"):
        config = deploy.get(f"{phase}_config")
        if config is not None:
            _set_update(getattr(spec, phase), config)
    _set_endpoint(spec.endpoint, service, deploy)


def _set_mode(spec: ServiceSpec, deploy: Map, spot: Spot) -> None:
    mode, replicas = deploy.get("mode", "replicated"), deploy.get("replicas")
    if replicas is not None and mode in ("global", "global-job"):
        spot.of(deploy, "replicas").fail(f"a service in mode {mode} has no replicas: it has one task on each node")
    match mode:
        case "replicated":
            spec.replicated.replicas = 1 if replicas is None else replicas
        case "global":
            getattr(spec, "global").SetInParent()
        case "replicated-job":
            total = 1 if replicas is None else replicas
            spec.replicated_job.total_completions = spec.replicated_job.max_concurrent = total
        case "global-job":
            spec.global_job.SetInParent()


def _set_resources(resources: ResourceRequirements, deploy: Map) -> None:
    said = deploy.get("resources", {})
    limits, reservations = said.get("limits", {}), said.get("reservations", {})
    for amounts, into in ((limits, resources.limits), (reservations, resources.reservations)):
        into.nano_cpus = parse_cpus(amounts.get("cpus", "0"))
        into.memory_bytes = int(amounts.get("memory", 0))
    resources.pids_limit = max(0, limits.get("pids", 0))
    for each in reservations.get("generic_resources", ()):
        wanted = each["discrete_resource_spec"]
        resources.reservations.generic.append(GenericResource(kind=wanted["kind"], count=wanted["value"]))


def _set_restart(restart: RestartPolicy, policy: Mapping[str, Any]) -> None:
    restart.condition = words(RestartPolicy.Condition)[policy.get("condition", "any")]
    restart.max_attempts = policy.get("max_attempts", 0)
    if "delay" in policy:
        restart.delay.CopyFrom(duration_message(parse_duration(policy["delay"])))
    if window := parse_duration(policy.get("window", "0s")):
        restart.window.CopyFrom(duration_message(window))


def _set_update(update: UpdateConfig, config: Mapping[str, Any]) -> None:
    update.parallelism = config.get("parallelism", 1)
    update.failure_action = words(UpdateConfig.FailureAction)[config.get("failure_action", "pause")]
    update.max_failure_ratio = float(config.get("max_failure_ratio", 0))
    update.order = words(UpdateConfig.Order)[config.get("order", "stop-first")]
    if delay := parse_duration(config.get("delay", "0s")):
        update.delay.CopyFrom(duration_message(delay))
    if "monitor" in config:
        update.monitor.CopyFrom(duration_message(parse_duration(config["monitor"])))


def _set_placement(placement: Placement, said: Mapping[str, Any]) -> None:
    placement.constraints.extend(map(_constraint, said.get("constraints", ())))
    for preference in said.get("preferences", ()):
        if preference["spread"] not in SPREAD_OVER_NODES:
            placement.preferences.add().spread.descriptor = preference["spread"]
    placement.max_replicas = said.get("max_replicas_per_node", 0)


def _constraint(text: str) -> str:
    """Without spaces around the operator; an invalid one is kept, so that the rules report it."""
    try:
        return str(constraints.parse(text))
    except constraints.ConstraintError:
        return text


def _set_endpoint(endpoint: EndpointSpec, service: Map, deploy: Map) -> None:
    for port in _without_covered(service.get("ports", ())):
        endpoint.ports.add(
            name=port.get("name", ""),
            protocol=words(PortConfig.Protocol)[port["protocol"]],
            target_port=port["target"],
            published_port=int(port.get("published", 0)),
            publish_mode=words(PortConfig.PublishMode)[port["mode"]],
            proxy_protocol=words(PortConfig.ProxyProtocol)[port.get(PROXY_PROTOCOL, "none")],
            host_address=host_address(port.get("host_ip", "")),
            interface=port.get(INTERFACE, ""),
        )
    endpoint.mode = words(EndpointSpec.Mode)[deploy.get("endpoint_mode", "vip")]


def _without_covered(ports: Sequence[Map]) -> list[Map]:
    """Drop a port with `host_ip` if it is also published on 0.0.0.0 or ::, each of which covers both IP versions."""

    def identity(port: Map) -> tuple[object, ...]:
        return tuple(port.get(key) for key in ("mode", "protocol", "published", "target", PROXY_PROTOCOL, INTERFACE))

    everywhere = {identity(port): port for port in ports if not host_address(port.get("host_ip", ""))}
    return [
        port
        for port in ports
        if not (port.get("host_ip") and "published" in port) or everywhere.get(identity(port), port) is port
    ]
