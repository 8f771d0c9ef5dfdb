"""Translates the keys under `deploy:` that are not in the settings table, and `ports:`."""

from collections.abc import Mapping, Sequence
from typing import Any

from flota.specs import constraints
from flota.specs.defaults import PARALLELISM
from flota.specs.messages.enum_names import words
from flota.specs.syntax.devices import GPU
from flota.specs.syntax.ports import ALLOW, INTERFACE, PROXY_PROTOCOL, host_address
from flota.stacks.compose.tree import Map, SourceLocation
from flota.stacks.translation.gpus import gpu_count
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import (
    EndpointSpec,
    Placement,
    PortConfig,
)

# These preferences are common in Compose files but have no effect, because tasks are spread over nodes anyway.
SPREAD_OVER_NODES = ("node.id", "node.hostname")


def set_deploy(spec: ServiceSpec, service: Map, location: SourceLocation) -> None:
    """Apply `deploy:` and `ports:` of a service. Raises ComposeError."""
    deploy: Map = service.get("deploy", Map(location.place))
    _set_mode(spec, deploy, location.of(service, "deploy"))
    resources = spec.task.resources
    # Earlier releases wrote these messages even when empty. Omitting them would change the spec and replace the tasks.
    for part in (resources.limits, resources.reservations, spec.task.restart, spec.task.placement, spec.endpoint):
        part.SetInParent()
    generic, gpus = resources.reservations.generic, gpu_count(service, deploy, location)
    for each in deploy.get("resources", {}).get("reservations", {}).get("generic_resources", ()):
        generic.add(kind=each["discrete_resource_spec"]["kind"], count=each["discrete_resource_spec"]["value"])
    if gpus and not any(each.kind == GPU for each in generic):
        generic.add(kind=GPU, count=gpus)
    _set_placement(spec.task.placement, deploy.get("placement", {}))
    for phase in ("update", "rollback"):
        if f"{phase}_config" in deploy:
            getattr(spec, phase).parallelism = PARALLELISM
    _set_ports(spec.endpoint, service)


def _set_mode(spec: ServiceSpec, deploy: Map, location: SourceLocation) -> None:
    mode, replicas = deploy.get("mode", "replicated"), deploy.get("replicas")
    if replicas is not None and mode in ("global", "global-job"):
        location.of(deploy, "replicas").fail(f"a service in mode {mode} has no replicas: it has one task on each node")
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


def _set_placement(placement: Placement, declared: Mapping[str, Any]) -> None:
    placement.constraints.extend(map(_constraint, declared.get("constraints", ())))
    for preference in declared.get("preferences", ()):
        if preference["spread"] not in SPREAD_OVER_NODES:
            placement.preferences.add().spread.descriptor = preference["spread"]


def _constraint(text: str) -> str:
    """Normalize the spaces around the operator. An invalid constraint is kept, so that validation reports it."""
    try:
        return str(constraints.parse(text))
    except constraints.ConstraintError:
        return text


def _set_ports(endpoint: EndpointSpec, service: Map) -> None:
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
            allow=port.get(ALLOW, ()),
        )


def _without_covered(ports: Sequence[Map]) -> list[Map]:
    """Drop a port with `host_ip` if it is also published on 0.0.0.0 or ::, each of which covers both IP versions."""

    def identity(port: Map) -> tuple[object, ...]:
        keys = ("mode", "protocol", "published", "target", PROXY_PROTOCOL, INTERFACE)
        return (*map(port.get, keys), *port.get(ALLOW, ()))

    everywhere = {identity(port): port for port in ports if not host_address(port.get("host_ip", ""))}
    everywhere |= {identity(port): port for port in ports if not port.get("host_ip")}
    return [
        port
        for port in ports
        if not (port.get("host_ip") and "published" in port) or everywhere.get(identity(port), port) is port
    ]
