"""Findings about settings of a service that cannot take effect, or that have more effect than they seem to."""

import asyncio
from collections.abc import Iterator, Sequence

from flota.manager.eligibility.demand import BINPACK, fills_nodes
from flota.manager.eligibility.quorums import apparent_quorums
from flota.manager.findings.route_hosts import of_hosts
from flota.manager.homes.preflight.forecast import listed
from flota.manager.operations.admission.routes import on_proxy_ports, resolution_warnings, route_warnings
from flota.manager.operations.networks.address_capacity import too_small
from flota.manager.store import Transaction
from flota.specs.constraints import node_fits, placement_selects
from flota.specs.findings import PORT_HELD_BY_DOCKER, Finding, Severity
from flota.specs.networks.network_options import HOST, STABLE_ADDRESS_OPTION
from flota.specs.networks.network_policy import adds_net_admin
from flota.specs.networks.policy import policy_warnings
from flota.specs.networks.port_conflicts import defers_ports, ingress_ports, is_held_by_one_docker, port_conflicts
from flota.specs.rules.task import is_spread_label, unmeetable
from flota.specs.services.quorums import declared_quorum
from flota.specs.services.schedules import schedule_warnings
from flota.specs.services.secret_variables import unexpanded_reference
from flota.specs.services.task_images import platform_warnings
from flota.specs.volumes.missing_source import SOCKET_CONTROL, has_docker_socket
from flota.v1.control_pb2 import NetworkUse
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def of_service(tx: Transaction, service: Service, counted: dict[str, NetworkUse]) -> Iterator[str]:
    """Check a service that `tx` has written. All services of a change share `counted`."""
    spec = service.spec
    yield from (Finding(text, key="deploy.placement") for text in _of_placement(spec))
    if why := unexpanded_reference(spec):
        yield why
    options = {option for attachment in spec.task.networks for option in attachment.driver_options}
    for option in sorted(options - {STABLE_ADDRESS_OPTION}):
        yield Finding(f"network option {option!r} is ignored: only {STABLE_ADDRESS_OPTION} is known", key="networks")
    if spec.quorum and declared_quorum(spec) is None:
        yield Finding(f"quorum {spec.quorum} is ignored: the tasks of a job are no members", key="x-flota.quorum")
    yield from schedule_warnings(service)
    yield from too_small(tx, service, counted)
    yield from platform_warnings(spec, tx.nodes)
    for port, text in port_conflicts(ingress_ports(spec.endpoint.ports), tx.nodes):
        code = PORT_HELD_BY_DOCKER if is_held_by_one_docker(port, tx.nodes) else ""
        if defers_ports(service):
            yield Finding(f"once the service is started, {text}", key="ports", code=code)
        else:
            yield Finding(text, remedy="publish another port", key="ports", code=code)
    yield from _of_forwarding(tx, spec)
    if not spec.routes:
        return
    constraints = tx.cluster.spec.front_door_constraints if tx.cluster is not None else ()
    proxies = (node for node in tx.nodes if node_fits(constraints, node))
    yield from route_warnings(proxies, on_proxy_ports(tx), spec)


def of_new_sockets(before: Service | None, after: Service) -> Iterator[Finding]:
    """Yield a note for each mount of Docker's socket that the service did not have."""
    known = {mount.source for mount in (before or Service()).spec.task.container.mounts}
    for mount in after.spec.task.container.mounts:
        if mount.source not in known and has_docker_socket(mount.source):
            yield Finding(f"the API socket at {mount.source} {SOCKET_CONTROL}", Severity.NOTE, key="volumes")


async def undeclared_quorums(tx: Transaction, services: Sequence[Service]) -> list[Finding]:
    """Suggest the setting `quorum` for services that look like members, unless all have the same one."""
    findings = []
    for members in await apparent_quorums(services, tx):
        declared = {member.spec.quorum for member in members}
        if len(declared) > 1 or not all(declared):
            names = ", ".join(member.spec.annotations.name for member in members)
            text = f"services {names} look like the members of one cluster, which a deploy may restart all at once"
            remedy = "to stop one at a time and place them apart, give each the same `x-flota: {quorum: NAME}`"
            findings.append(Finding(text, Severity.NOTE, remedy=remedy))
    return findings


async def of_references(tx: Transaction, services: Sequence[Service]) -> list[Finding]:
    """Check the objects that routes, policies and dependencies name. They may change although the service does not."""
    warnings = list(resolution_warnings(tx, services))
    notes: list[Finding] = []
    for service in services:
        warnings += [(service, text) for text in policy_warnings(service.spec, tx.services, tx.nodes)]
        notes += _of_sleeping_dependencies(tx, service.spec)
        await asyncio.sleep(0)
    findings = [Finding(text, service=service.spec.annotations.name) for service, text in warnings]
    return [*findings, *notes, *await of_hosts(tx, services)]


def _of_sleeping_dependencies(tx: Transaction, spec: ServiceSpec) -> Iterator[Finding]:
    for dependency in spec.depends_on:
        other = tx.services.by_name(dependency.service)
        if other is not None and other.spec.HasField("sleep_after"):
            text = f"its dependency {dependency.service} may be asleep: only a request on one of its routes wakes it"
            yield Finding(text, Severity.NOTE, service=spec.annotations.name)


def _of_forwarding(tx: Transaction, spec: ServiceSpec) -> Iterator[Finding]:
    """Warn a possible router of the nodes that do not forward. Docker sets the sysctl, so images rely on it."""
    is_on_host = any(network.target == HOST for network in spec.task.networks)
    if not is_on_host or not adds_net_admin(spec.task.container):
        return
    if nodes := [node for node in tx.nodes if node.description.ip_forward_off and placement_selects(spec, node)]:
        text = f"net.ipv4.ip_forward is off on {listed(nodes)}, and NET_ADMIN does not let a task set it"
        remedy = (
            "if the service routes packets, set net.ipv4.ip_forward=1 in /etc/sysctl.d there, and run sysctl --system"
        )
        yield Finding(text, remedy=remedy, key="cap_add")


def _of_placement(spec: ServiceSpec) -> list[str]:
    warnings = unmeetable(spec.task.placement)
    warnings += [
        f"placement preference {one.spread.descriptor} is ignored: tasks are dealt evenly over nodes anyway"
        for one in spec.task.placement.preferences
        if not is_spread_label(one.spread.descriptor)
    ]
    if spec.task.placement.strategy == BINPACK and not fills_nodes(spec.task):
        warnings.append("strategy binpack: nothing is reserved, so no node is ever full; the tasks are spread")
    return warnings
