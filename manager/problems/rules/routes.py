"""Problems of the reverse proxy: routes, backends and floating addresses."""

import re

from flota.base.deadlines import PAUSE_AND_RECONNECT
from flota.manager.controllers.floating_addresses.leases import fits
from flota.manager.operations.admission.routes import catalog_of, is_served_by_traefik, on_proxy_ports, takes_proxy_port
from flota.manager.problems.model import (
    CRITICAL,
    SWARM,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    Subject,
    View,
    each,
    each_node,
    each_service,
    whole_swarm,
)
from flota.manager.problems.rules.deploys import failed_update_id
from flota.manager.reports.availability import may_be_paused
from flota.specs.access.dashboard import as_service, host_of
from flota.specs.access.sharing import shared_with
from flota.specs.constraints import node_fits
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import is_started_and_healthy
from flota.specs.routing.catalog import Catalog
from flota.specs.routing.resolving import label_warnings, resolve, route_warnings
from flota.specs.routing.reverse_proxy import DASHBOARD, PORTS, place_of
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import at_rest, has_done_its_work, is_idle, is_job
from flota.specs.task_states import is_replica, is_wanted
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState

NO_BACKEND = Code(
    "route-no-backend",
    "route",
    CRITICAL,
    meaning="A route answers 503 although its service has all its tasks: no task listens on the route's port, the "
    "service is scaled to zero, or its tasks have completed. It is a warning if some tasks do listen, or if the "
    "service is scaled to zero. A service that is stopped or asleep is not reported.",
    remedy="Name the program's port in the route, and have the program listen on 0.0.0.0. Scale the service up, or "
    "stop it.",
    delay=30,
)
MISCONFIGURED = Code(
    "route-misconfigured",
    "route",
    WARNING,
    meaning="A route is closed (403) because something that it names is missing or unsupported, or HAProxy refuses "
    "the route (503). This code also covers labels without effect, and a service that takes the requests of all "
    "routes by publishing port 80 or 443.",
    delay=30,
)
PROXY_DOWN = Code(
    "proxy-down",
    "route",
    CRITICAL,
    meaning="A node's reverse proxy does not answer, or cannot pass the dashboard's requests to a manager. The "
    "problem is also listed if `--front-door-constraint` excludes all running nodes, or the holder of a floating "
    "address. It is a warning if HTTPS works, and another program has port 80.",
    remedy="Usually HAProxy is not installed, or another program has port 80 or 443. If HAProxy hangs, end its "
    "process, and flota starts a new one.",
)
FLOATING_ADDRESS = Code(
    "floating-address-unassigned",
    "route",
    CRITICAL,
    meaning="No node holds a floating address.",
    remedy="At least one node must be ready, and have an interface in the address's subnet.",
    delay=PAUSE_AND_RECONNECT,
    uninterrupted=True,
)


@each_service
def backends(view: View, service: Service) -> Findings:
    if not service.spec.routes or is_idle(service) or is_job(service):
        return
    if is_served_by_traefik(service.spec, on_proxy_ports(view.store)):
        return
    route = next((one for one in service.spec.routes if not (one.redirect or one.maintenance)), None)
    if route is None:
        return
    name, tasks = service.spec.annotations.name, view.store.tasks.by("service", service.id)
    running = [task for task in tasks if is_replica(task) and is_started_and_healthy(task)]
    if ports := [port for task in running if (port := _closed_port(view, task))]:
        text = f"no program listens at port {ports[0]}, where a route leads, in {len(ports)} of {len(running)} tasks"
        severity = CRITICAL if len(ports) == len(running) else WARNING
        fix = offer(f"flota service ps {shell_words(name)}")
        fix += "; name the program's port in the route, and have it listen on 0.0.0.0"
        cause = failed_update_id(view, service)
        yield NO_BACKEND.problem(service, f"{text} of service {name}", fix, severity=severity, cause=cause)
    elif not any(map(is_wanted, tasks)):
        text = f"route {place_of(route)} answers 503: service {name} has no replicas"
        ended = at_rest(service, tasks).values()
        if ended and all(has_done_its_work(service, task) for task in ended):
            text = f"route {place_of(route)} answers 503: the tasks of service {name} have completed"
            yield NO_BACKEND.problem(service, text, offer(f"flota logs {shell_words(name)}"))
        elif service.spec.HasField("global"):
            yield NO_BACKEND.problem(service, text, offer(f"flota service explain --nodes {shell_words(name)}"))
        elif not replicas_of(service) and not _only_shares_hosts(view, service):
            yield NO_BACKEND.problem(
                service, text, offer(f"flota service scale {shell_words(name)}=1"), severity=WARNING
            )


def _only_shares_hosts(view: View, service: Service) -> bool:
    """Whether the service shares its hosts with stacks, and none of its stored versions has replicas."""
    history = view.store.histories.get(service.id)
    specs = (service.previous_spec, *(one.spec for one in (history.revisions if history is not None else ())))
    return bool(shared_with(service.spec.annotations.labels)) and not any(spec.replicated.replicas for spec in specs)


def _closed_port(view: View, task: Task) -> int:
    node = view.store.nodes.get(task.node_id)
    return node.description.silent_ports.get(task.id, 0) if node is not None else 0


@whole_swarm("service", "secret", "config", "cluster", "node", every=3600)
async def routes(view: View) -> AsyncFindings:
    """Check the routes of all services and of the dashboard, and the nodes that should serve them."""
    store = view.store
    if (cluster := store.cluster) is None:
        return
    labelled = {one.id: one for one in store.services.by("traefik", True)}
    routed = [*store.services.by("routed", True), *(one for one in labelled.values() if not one.spec.routes)]
    if (dashboard := as_service(cluster)).spec.routes:
        routed.append(dashboard)
    if not routed:
        return
    proxies = [node async for node in each(store.nodes) if node_fits(cluster.spec.front_door_constraints, node)]
    ready = [node for node in proxies if node.status.state == NodeState.NODE_STATE_READY]
    on_ports = on_proxy_ports(store)
    if any(service.spec.routes and not is_served_by_traefik(service.spec, on_ports) for service in routed):
        for finding in _proxies(view, proxies, ready):
            yield finding
    # A service on port 80 or 443 may be Traefik, which itself serves the routes defined by Traefik labels. Report the
    # taken ports only if there are other routes.
    if any(not route.HasField("router") for service in routed for route in service.spec.routes):
        for service in on_ports:
            for finding in _taken_ports(service):
                yield finding
    faults: dict[str, list[str]] = {}
    for what, why in sorted({fault for node in ready for fault in node.description.door_faults.items()}):
        # An unreachable dashboard is reported as proxy-down. Its route needs no correction.
        if what != DASHBOARD:
            service_id, _, title = what.partition(" ")
            faults.setdefault(service_id, []).append(f"route {title} is left out (503): {why}")
    # The catalog is expensive to build. Only Traefik labels and single sign-on need it, to look up other objects.
    referring = labelled.keys() | {one.id async for one in each(routed) if _has_router_or_auth(one)}
    catalog = catalog_of(store) if referring else Catalog()
    async for service in each(routed):
        lines = list(faults.get(service.id, ()))
        if service.id in referring:
            resolved = resolve(service, catalog)
            lines += route_warnings(service, resolved, catalog) + label_warnings(service, resolved, catalog)
        if lines:
            text = f"service {service.spec.annotations.name}: {'; '.join(lines)}"
            yield MISCONFIGURED.problem(service, text, "flota route ls; correct the route or the labels")


def _taken_ports(service: Service) -> Findings:
    everywhere = (one for one in service.endpoint.ports if not (one.host_address or one.interface))
    if taken := [one for one in everywhere if takes_proxy_port(one)]:
        name, ports = service.spec.annotations.name, " and ".join(str(one.published_port) for one in taken)
        text = f"no route answers on port {ports}: service {name} publishes it"
        fix = (
            "flota service update "
            f"{' '.join(f'--publish-rm {shell_words(one.target_port)}' for one in taken)} {shell_words(name)}"
        )
        yield MISCONFIGURED.problem(service, text, fix, part="ports")


def _has_router_or_auth(service: Service) -> bool:
    return any(one.HasField("router") or one.auth for one in service.spec.routes)


def _proxies(view: View, proxies: list[Node], ready: list[Node]) -> Findings:
    if not proxies:
        text = "no node answers routes: none fulfils --front-door-constraint"
        yield PROXY_DOWN.problem(SWARM, text, "flota swarm update --front-door-constraint CONSTRAINT")
    elif all(node.status.state == NodeState.NODE_STATE_DOWN for node in proxies):
        text = "no node answers routes: all that fulfil --front-door-constraint are down"
        pending = any(may_be_paused(node, view.now) for node in proxies)
        yield PROXY_DOWN.problem(SWARM, text, f"start node {min(map(node_name, proxies))}", pending=pending)
    for node in ready:
        if node.description.door_trouble:
            cause, _, fix = node.description.door_trouble.partition(": ")
            name = node_name(node)
            text = f"{name} answers no routes: {cause}"
            served = [port for port in PORTS if port in node.description.proxy_ports]
            if served:
                text = f"{name} answers routes only over {'HTTP' if served == [80] else 'HTTPS'}: {cause}"
            severity = WARNING if served == [443] else CRITICAL
            yield PROXY_DOWN.problem(node, text, fix or f"on {name}: flota doctor", severity=severity)
    yield from _addresses_without_proxy(view, proxies)
    names = sorted(node_name(node) for node in ready if DASHBOARD in node.description.door_faults)
    if names and (cluster := view.store.cluster) is not None and (host := host_of(cluster)):
        text = f"the dashboard at https://{host} answers 503 on {', '.join(names)}: no manager serves it to them"
        fix = f"open TCP port {cluster.spec.dashboard.port} of the managers to the nodes, or see their logs"
        yield PROXY_DOWN.problem(SWARM, text, fix, part="dashboard")


def _addresses_without_proxy(view: View, proxies: list[Node]) -> Findings:
    """Floating addresses that have failed over to a node without a reverse proxy, where only published ports work."""
    proxy_ids = {node.id for node in proxies}
    for cluster in view.store.clusters:
        for held in cluster.floating_addresses:
            holder = view.store.nodes.get(held.node_id)
            # An address in a subnet without any reverse proxy is meant for published ports.
            able = [node for node in proxies if fits(held.address, node.description.subnets)]
            if holder is not None and holder.id not in proxy_ids and able and not any(map(_answers_routes, able)):
                text = f"no route answers at {held.address}: it is on {node_name(holder)}, which runs no reverse proxy"
                fix = "start {0} if it is down; on {0}: flota doctor".format(min(map(node_name, able)))
                pending = any(may_be_paused(node, view.now) for node in able)
                yield PROXY_DOWN.problem(Subject("address", held.address), text, fix, pending=pending)


def _answers_routes(node: Node) -> bool:
    return node.status.state != NodeState.NODE_STATE_DOWN and not node.description.door_trouble


@each_node
def hanging_proxy(view: View, node: Node) -> Findings:
    """Report a hanging HAProxy. The subject of the node's condition is HAProxy's process id."""
    for condition in node.description.conditions:
        if condition.code != PROXY_DOWN.name:
            continue
        if node.status.state == NodeState.NODE_STATE_READY:
            name, pid = node_name(node), condition.subject
            fix = f"kill -KILL {shell_words(pid)}" if re.fullmatch("[1-9][0-9]+", pid) else "flota doctor"
            text = f"{name} answers no routes: HAProxy hangs: {condition.cause}"
            yield PROXY_DOWN.problem(node, text, f"on {name}: {fix}", part="hangs")
        elif node.status.state != NodeState.NODE_STATE_DOWN:
            yield PROXY_DOWN.undecided(node, "hangs")


@whole_swarm("cluster", "node")
def floating_addresses(view: View) -> Findings:
    for cluster in view.store.clusters:
        holders = {held.address: view.store.nodes.get(held.node_id) for held in cluster.floating_addresses}
        for address in cluster.spec.floating_addresses:
            if (node := holders.get(address)) is None or node.status.state == NodeState.NODE_STATE_DOWN:
                text = f"no node can hold the floating address {address}: none that is up is in its subnet"
                fix = "flota node ls; start a node that is in that subnet"
                yield FLOATING_ADDRESS.problem(Subject("address", address), text, fix)
