"""Node problems that the managers detect themselves, without a report from the node."""

from flota.base.deadlines import PAUSE_AND_RECONNECT
from flota.manager.ca.service import certificate_end
from flota.manager.clocks.clock import seconds
from flota.manager.problems.model import (
    ADVICE,
    CRITICAL,
    WARNING,
    Code,
    Findings,
    Subject,
    View,
    each_node,
    utc,
    whole_swarm,
)
from flota.manager.reports.availability import availability, is_overdue, is_refused
from flota.specs.features import OLDEST_RELEASE
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, offer
from flota.specs.networks.node_addresses import node_address
from flota.specs.networks.node_reach import is_private
from flota.specs.nodes.node_identity import displaced_data, refused_clone, shared_hostname
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.reboots import is_expected_back
from flota.specs.rollout.lifecycle import is_started_and_wanted
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState

# An outage is attributed to the managers' address change if the two are within this many seconds of each other.
_DOWN_AFTER_MOVE = 120

DOWN = Code(
    "node-down",
    "node",
    CRITICAL,
    meaning="A node has stopped sending heartbeats. It had not left the swarm, and was not drained. "
    "During its [rolling reboot](reboots.md) the problem is pending.",
    remedy="Start the machine, and run `flota doctor` on it. If it is gone for good, run `flota node rm NODE`.",
    delay=PAUSE_AND_RECONNECT,
    uninterrupted=True,
    short_id=True,
)
# This code shares its problem id with `node-down`, so the alert escalates when the node is declared down.
DISCONNECTED = Code(
    "node-disconnected",
    "node",
    WARNING,
    meaning="A node's daemon [stopped gracefully](failures.md#a-daemon-stops-gracefully) over a minute ago, or the "
    "leader [refuses its release](upgrades.md#a-refused-node). Nothing watches or restarts its containers. A drained "
    "node is not reported.",
    remedy="Run `systemctl restart flota` on the node. A manager with autolock needs `flota swarm unlock`.",
    short_id=True,
)
OFFLINE = Code(
    "node-offline",
    "node",
    ADVICE,
    meaning="A node is down on purpose: it has left the swarm, or was drained before it stopped.",
)
CLONE = Code(
    "node-clone",
    "node",
    CRITICAL,
    meaning="A machine runs a [clone](addresses.md#clones) of a node's disk, and was refused. It is a warning if the "
    "clone acted as the node until the original returned.",
    remedy="Save the clone's data if you need it, and make it a separate node.",
)
SHARED_HOSTNAME = Code(
    "node-hostname-shared",
    "node",
    WARNING,
    meaning="Several nodes have the same hostname, so commands and constraints that name it are ambiguous.",
    remedy="If one machine has replaced the other, run `flota node replace NAME`. Otherwise rename one, and restart "
    "flota on it.",
)
ADDRESS = Code(
    "node-address",
    "node",
    WARNING,
    meaning="A node advertises an address that none of its interfaces has, and it connects from another one.",
    remedy="Run `flota swarm join --advertise-addr ADDRESS MANAGER` on the node. If other nodes do reach it at the "
    "advertised address, as through a NAT, acknowledge the problem.",
)


def is_lost(node: Node) -> bool:
    """Whether the node has the problem `node-down`."""
    status = node.status
    return status.state == NodeState.NODE_STATE_DOWN and status.HasField("silent_since") and not _was_drained(node)


def _was_drained(node: Node) -> bool:
    return node.status.drained_before and availability(node) == NodeAvailability.NODE_AVAILABILITY_DRAIN


@each_node
def down(view: View, node: Node) -> Findings:
    status = node.status
    if status.state == NodeState.NODE_STATE_READY:
        return
    name = node_name(node)
    if is_lost(node):
        text = f"node {name} is lost: unreachable since {utc(seconds(status.silent_since))}"
        remove = offer(f"flota node rm {shell_words(name)}")
        if address := _new_manager_address(view, node):
            text = f"{text}, when the managers got new addresses"
            fix = Diagnostic(f"on {name}: flota swarm join {shell_words(address)}")
        elif (end := certificate_end(node)) is not None and end < view.now:
            text = f"{text}; by the leader's clock, its certificate expired {utc(end)}"
            fix = f"check the managers' clocks, then run flota info on {name}; if it is gone: " + remove
        else:
            fix = "start it, and run flota doctor there; if it is gone: " + remove
        yield DOWN.problem(node, text, fix, pending=is_expected_back(node))
        return
    if is_refused(node):
        version = node.description.engine.version
        text = f"node {name} is refused: it runs flota {version}, and the swarm needs {OLDEST_RELEASE} or later"
        fix = Diagnostic(f"on {name}: systemctl stop flota-handover flota; then install the swarm's release there")
        yield DISCONNECTED.problem(node, text, fix)
        return
    if is_overdue(node, view.now):
        services = {
            task.service_annotations.name
            for task in view.store.tasks.by("node", node.id)
            if is_started_and_wanted(task)
        }
        if services or not _was_drained(node):
            text = f"node {name} is disconnected: its daemon stopped {utc(seconds(status.since))}"
            text += f", so the state of its tasks is unknown ({', '.join(sorted(services))})" if services else ""
            fix = Diagnostic(f"on {name}: systemctl restart flota")
            yield DISCONNECTED.problem(node, text, fix, pending=is_expected_back(node))
            return
    yield DOWN.undecided(node)
    if status.state == NodeState.NODE_STATE_DOWN:
        why = "is drained and down" if _was_drained(node) else "has left the swarm"
        yield OFFLINE.problem(node, f"node {name} {why}", offer(f"flota node rm {shell_words(name)}"))


def _new_manager_address(view: View, node: Node) -> str:
    """The address of a manager, if the node went down when all managers got new addresses."""
    managers = view.store.nodes.by("role", NodeRole.NODE_ROLE_MANAGER)
    ready = [one for one in managers if one.status.state == NodeState.NODE_STATE_READY]
    moved_at = min((one.description.moved_at for one in ready), default=0)
    if moved_at and abs(node.status.since.seconds - moved_at) < _DOWN_AFTER_MOVE:
        addresses = {member.node_id: member.address for member in view.facts.members()}
        return addresses.get(ready[0].id, ready[0].manager_status.address).removesuffix(":2377")
    return ""


@whole_swarm(every=0)
def clones(view: View) -> Findings:
    for node in view.store.nodes:
        for address in view.facts.clones(node.id):
            yield CLONE.problem(node, *refused_clone(node, address), part=address)


@each_node
def displaced_by_clone(view: View, node: Node) -> Findings:
    if node.HasField("displaced_machine") and (found := displaced_data(node, view.facts.clones(node.id), view.now)):
        yield CLONE.problem(node, *found, part="data", severity=WARNING)


@whole_swarm("node", every=3600)
def hostnames(view: View) -> Findings:
    nodes = view.store.nodes
    for name in sorted({node.description.hostname for node in nodes}):
        if nodes.count("hostname", name) > 1:
            yield SHARED_HOSTNAME.problem(Subject("node", name), *shared_hostname(nodes.by("hostname", name)))


@each_node
def wrong_address(view: View, node: Node) -> Findings:
    if not node.description.reach.translated:
        return
    advertised, seen = node_address(node.description.data_path_address), node_address(node.status.address)
    # Managers in the same cloud network see the private address of a node behind a NAT.
    if advertised and seen and advertised != seen and (is_private(advertised) or not is_private(seen)):
        name = node_name(node)
        text = f"{name} advertises {advertised}, which none of its interfaces has, and the managers see it at {seen}"
        leader = next((one.address for one in view.facts.members() if one.leader), "MANAGER")
        yield ADDRESS.problem(node, text, f"on {name}: flota swarm join --advertise-addr {shell_words(seen, leader)}")
