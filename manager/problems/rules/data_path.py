"""Paths between nodes and load balancers that lose traffic, as the nodes' probes find them (overlay/probing/)."""

from flota.base import conditions
from flota.manager.problems.model import CRITICAL, WARNING, Code, Findings, View, whole_swarm
from flota.manager.problems.reports import Report, by_service, finding, grouped, observers, some_of
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, offer
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.steadiness import is_steady
from flota.specs.rollout.lifecycle import is_down
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Node, NodeCondition, Service

PATH_LOSS = Code(
    conditions.Code.PATH_LOSS.value,
    "network",
    CRITICAL,
    meaning="Packets from one node to the tasks of another are lost, although both nodes reach the managers. "
    "Published ports, routes and connections between services lose traffic on that path. A loss of a few percent is a "
    "warning.",
    remedy="Open the [ports between nodes](configuration.md#ports). If only large packets are lost, lower the MTU of "
    "the nodes' interfaces, and restart flota there. If only TCP is lost, run `ethtool -K INTERFACE tx off` on both "
    "nodes.",
)
BALANCER_LOSS = Code(
    conditions.Code.BALANCER_LOSS.value,
    "network",
    CRITICAL,
    meaning="A published port, a virtual address or a port of the reverse proxy does not answer, although the paths "
    "to other nodes work. If only one node is affected, another program has probably changed its firewall rules.",
    remedy="Restart flota on that node to load its rules again, or replace the tasks with `flota service update "
    "--force`.",
    # The other nodes need up to one probe interval to find the same loss, or its cause.
    grace=10,
)


def path_findings(view: View) -> Findings:
    """Report each lossy path once, although both of its ends usually report it."""
    nodes: dict[str, Node] = {}
    # Node id → peer node id → the more severe of the conditions that the two nodes report for their path.
    ends: dict[str, dict[str, NodeCondition]] = {}
    for node in view.store.nodes:
        for condition in node.description.conditions:
            other = view.store.nodes.get(condition.subject) if condition.code == PATH_LOSS.name else None
            if other is None or other.id == node.id or is_down(node) or is_down(other):
                continue
            if not (is_steady(node, view.now) and is_steady(other, view.now)):
                # A restart, a pause or a new leader may explain the loss.
                yield from map(PATH_LOSS.undecided, (node, other))
            else:
                nodes |= {node.id: node, other.id: other}
                for near, far in ((node, other), (other, node)):
                    if ends.setdefault(near.id, {}).setdefault(far.id, condition).degraded:
                        ends[near.id][far.id] = condition
    named: set[str] = set()
    listed = {one for one in ends if view.store.problems.get(PATH_LOSS.id_of(nodes[one])) is not None}
    # The node with the most lossy paths is the likely cause.
    ranked = sorted(ends, key=lambda one: (-len(ends[one]), one not in listed, node_name(nodes[one]), one))
    for node_id in ranked:
        named.add(node_id)
        paths, root = {one: found for one, found in ends[node_id].items() if one not in named}, ""
        if not paths and node_id in listed:
            # The peer node is now the likely cause. Keep this node's problem as a consequence, because dropping it
            # would announce it as resolved.
            paths = ends[node_id]
            root = PATH_LOSS.id_of(nodes[min(paths, key=ranked.index)])
        if others := {node_name(nodes[one]): found for one, found in paths.items()}:
            degraded, _, cause = min((one.degraded, name, one.cause) for name, one in others.items())
            text = f"traffic between node {node_name(nodes[node_id])} and {some_of(others)} is lost: {cause}"
            severity = WARNING if degraded else CRITICAL
            yield PATH_LOSS.problem(nodes[node_id], text, "flota network doctor", severity=severity, cause=root)


lossy_paths = whole_swarm("node", every=10)(path_findings)


@whole_swarm("node", "service", every=10)
def lossy_balancers(view: View) -> Findings:
    """Attribute a loss to the service if several nodes observe it, and otherwise to the observing node."""
    hung = {service.id for service, _ in by_service(view, conditions.Code.TASK_NOT_ACCEPTING)}
    of_nodes: dict[str, list[Report]] = {}
    for name, reports in sorted(grouped(view, BALANCER_LOSS.name, _service_name).items()):
        service = view.store.services.by_name(name)
        if service is not None and service.id in hung:
            continue
        if service is not None and _has_interrupted_backend(view, service):
            yield BALANCER_LOSS.undecided(service)
            yield from (BALANCER_LOSS.undecided(report.node) for report in reports)
        elif service is not None and len({one.node.id for one in reports}) > 1:
            first = reports[0].condition
            text = f"{first.subject} loses traffic on {observers(reports)}: {first.cause}"
            fix: Wording = "flota network doctor; to replace the tasks: " + offer(
                f"flota service update --force {shell_words(name)}"
            )
            yield finding(BALANCER_LOSS, service, reports, text, fix)
        else:
            for report in reports:
                if name or not _is_proxy_down(report.node):
                    of_nodes.setdefault(report.node.id, []).append(report)
    for reports in of_nodes.values():
        node, first = reports[0]
        more = f"; and {len(reports) - 1} more" if reports[1:] else ""
        text = f"node {node_name(node)}: {first.subject} loses traffic: {first.cause}{more}"
        fix = f"flota network doctor; to load the rules again on {node_name(node)}: systemctl restart flota"
        yield finding(BALANCER_LOSS, node, reports, text, fix)


def _has_interrupted_backend(view: View, service: Service) -> bool:
    """Whether the outage of a node that gets the service's traffic explains the loss."""
    tasks = (task for task in view.store.tasks.by("service", service.id) if not is_terminal(task))
    nodes = filter(None, (view.store.nodes.get(task.node_id) for task in tasks))
    return any(node.status.may_serve if is_down(node) else not is_steady(node, view.now) for node in nodes)


def _service_name(condition: NodeCondition) -> str:
    """Return the name of the service that the condition is about, or "" if it is about the reverse proxy."""
    return condition.subject.partition(conditions.OF_SERVICE)[2]


def _is_proxy_down(node: Node) -> bool:
    hangs = any(one.code == conditions.Code.PROXY_DOWN for one in node.description.conditions)
    return hangs or bool(node.description.door_trouble)
