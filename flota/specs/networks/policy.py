"""Who may connect to a service: the rules for `allow_from`, and for `allow` of its published ports. Pure."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from ipaddress import ip_address, ip_network

from flota.specs.access.ownership import STACK
from flota.specs.errors import SpecError
from flota.specs.networks.network_policy import FORM, has_net_admin, parse_entry
from flota.specs.networks.node_addresses import node_address
from flota.specs.networks.port_ranges import first_ports
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeState, PortConfig

MAX_ENTRIES = 100


def check_allow_from(spec: ServiceSpec) -> None:
    """Raises SpecError."""
    if len(spec.allow_from) > MAX_ENTRIES:
        raise SpecError.of("allow_from", "allowed senders", len(spec.allow_from), f"at most {MAX_ENTRIES} are allowed")
    for index, text in enumerate(spec.allow_from):
        if parse_entry(text) is None:
            raise SpecError.of(("allow_from", index), "allowed sender", text[:200], FORM)
    if spec.allow_from and has_net_admin(spec.task.container):
        allowed = "a container that is privileged or has NET_ADMIN could remove the rules that enforce it"
        raise SpecError.of(("allow_from", 0), "allowed sender", spec.allow_from[0], allowed)


def enforced_allow_from(service: Service) -> Sequence[str]:
    """Return the `allow_from` list that nodes enforce.

    Until an update has passed its release command and canary steps, the previous spec's entries stay valid too.
    """
    new, old = service.spec.allow_from, service.previous_spec.allow_from
    if not (service.gate.stage and service.HasField("previous_spec")):
        return new
    # An empty list allows everybody.
    return list(dict.fromkeys([*old, *new])) if old and new else []


def needs_enforcement(task: Task) -> bool:
    """Whether the task has access rules, which a node without `enforces_policy` would not apply."""
    in_host_mode = (
        port for port in first_ports(task.endpoint.spec) if port.publish_mode == PortConfig.PUBLISH_MODE_HOST
    )
    return bool(task.allow_from) or any(port.allow for port in in_host_mode)


def inherit_allow(ports: Iterable[PortConfig], replaced: Collection[PortConfig]) -> list[PortConfig]:
    """Copy the `allow` list of a replaced port to a new port that has none, so that the port stays restricted.

    Return the changed ports.
    """
    # Of several matches, the first in the list counts.
    restricted = [old for old in replaced if old.allow][::-1]
    by_number = {(old.protocol, old.published_port): old for old in restricted if old.published_port}
    by_target = {(old.protocol, old.target_port): old for old in restricted}
    changed = []
    for port in ports:
        same = by_number.get((port.protocol, port.published_port)) or by_target.get((port.protocol, port.target_port))
        if same and not port.allow:
            port.allow.extend(same.allow)
            changed.append(port)
    return changed


def policy_warnings(spec: ServiceSpec, services: Iterable[Service], nodes: Iterable[Node]) -> Iterator[str]:
    """Warn of `allow_from` lists that match nothing or can be bypassed, and of ports with `allow` that stay closed."""
    nodes = list(nodes)
    if spec.allow_from:
        yield from _unmatched(spec, [one.spec for one in services])
        yield from _bypasses(spec, nodes)
    if any(port.allow and port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS for port in first_ports(spec.endpoint)):
        up = (node for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN)
        if names := sorted(one.description.hostname for one in up if not one.description.enforces_policy):
            yield f"ports with allow= are closed on {', '.join(names)}: see `flota doctor` there"


def _bypasses(spec: ServiceSpec, nodes: Collection[Node]) -> Iterator[str]:
    """Warn of ports whose `allow` list covers a node. Tasks connect to published ports from their node's address."""
    for port in (one for one in spec.endpoint.ports if one.allow):
        networks = [ip_network(text, strict=False) for text in port.allow]
        reported = {text for node in nodes for text in (node.status.address, node.description.data_path_address)}
        addresses = [ip_address(text) for text in reported if node_address(text)]
        if found := next((one for one in networks if any(address in one for address in addresses)), None):
            yield (
                f"allow={found} of port {port.published_port or port.target_port} contains nodes of the swarm, so "
                "their tasks can bypass allow_from through that port: allow only the clients' addresses"
            )


def _unmatched(spec: ServiceSpec, others: Collection[ServiceSpec]) -> Iterator[str]:
    networks = {one.target for one in spec.task.networks}
    for text in spec.allow_from:
        if (entry := parse_entry(text)) is None:
            continue
        matched = [one for one in others if entry.matches(one.annotations.name, one.annotations.labels.get(STACK, ""))]
        if not matched:
            yield f"allow_from {text!r} matches no service"
        elif not any(place.target in networks for one in matched for place in one.task.networks):
            yield f"allow_from {text!r} matches no service that shares a network with {spec.annotations.name}"
