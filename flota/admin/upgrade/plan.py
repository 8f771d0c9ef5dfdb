"""Decides which node to upgrade next, when a node has recovered, and when to stop.

Pure: the inputs are snapshots of the swarm and a clock.

Workers come first, then managers, the leader last. A release's new data formats are written only once all managers run
it (docs/internals/releases.md), and by then every worker must understand them. A downgrade is possible until ten
minutes after the last manager's upgrade. The leader is last, so that leadership moves only once, to an upgraded
manager.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from flota.specs.features import LEVEL, is_too_old
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.reboots import is_expected_back
from flota.v1.objects_pb2 import ManagerStatus, Node
from flota.v1.types_pb2 import NodeRole, NodeState
from flota.v1.upgrades_pb2 import NodeRelease, Package, Upgrade

# Log entries that a manager may lack and still count as caught up, as some are always in flight.
_MAX_LOG_LAG = 100
# Seconds that a node must stay healthy to count as recovered, to catch a daemon that crashes soon after starting.
SETTLED_SECONDS = 3.0
_UNLOCK = "with autolock it needs its key: run flota swarm unlock there"


@dataclass(frozen=True)
class Snapshot:
    """A snapshot of the swarm."""

    nodes: Sequence[Node] = ()
    # By node, including nodes that did not answer.
    releases: Mapping[str, NodeRelease] = field(default_factory=dict)
    # Service's name → running and desired tasks.
    services: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    # Autolock: managers need the unlock key after each start.
    autolock: bool = False
    feature_level: int = LEVEL
    # The error, if the snapshot is empty because no manager responded.
    error: str = ""


class Do(Enum):
    """The kinds of next steps."""

    # Tell the node to install the release.
    BEGIN = "begin"
    WAIT = "wait"
    # The node has recovered: continue with the next.
    NEXT = "next"
    STOP = "stop"
    DONE = "done"


@dataclass(frozen=True)
class Step:
    """The next step, its node, and the reason."""

    do: Do
    node: Node = field(default_factory=Node)
    why: str = ""


def name_of(node: Node) -> str:
    """The node's name for messages."""
    return node_name(node)


def is_manager(node: Node) -> bool:
    return node.role == NodeRole.NODE_ROLE_MANAGER or node.manager_status.raft_id != 0


def in_order(nodes: Iterable[Node]) -> list[Node]:
    """The nodes in the order of their upgrade."""
    return sorted(nodes, key=lambda node: (is_manager(node), node.manager_status.leader, name_of(node), node.id))


def offered(releases: Iterable[NodeRelease]) -> list[str]:
    """The versions that apt would install on the nodes; if there are several, the user must choose."""
    return sorted({release.offered for release in releases if release.offered})


def hindrance(node: Node, release: NodeRelease | None, target: str, packages: Sequence[Package] = ()) -> str:
    """Return why a node cannot be upgraded, or "" if it can or need not be. `packages` are the user's files."""
    if node.status.state == NodeState.NODE_STATE_DISCONNECTED and is_too_old(node.description.engine.version):
        return f"it is disconnected, with flota {node.description.engine.version}: see flota status"
    if release is None:
        return f"it is {_state(node)}"
    if release.error:
        return release.error
    if packages and target != release.running:
        if all(package.architecture != release.architecture for package in packages):
            return f"it needs a package for {release.architecture}: give --package once for each architecture"
        return ""
    if target in (release.running, *release.available):
        return ""
    return f"its package sources have no flota {target}".rstrip()


def is_done(release: NodeRelease, target: str) -> bool:
    """Whether a node runs the target release and has no installation in progress."""
    return release.running == target and not release.unfinished and release.upgrade.state != Upgrade.STATE_INSTALLING


def absent(node: Node) -> str:
    """Return why a node is not healthy, or "" if it is."""
    if node.status.state != NodeState.NODE_STATE_READY:
        return f"it is {_state(node)}"
    if not is_manager(node):
        return ""
    status = node.manager_status
    if status.reachability != ManagerStatus.REACHABILITY_REACHABLE:
        return f"its manager is not reachable{f': {status.trouble}' if status.trouble else ''}"
    return "its manager has not caught up" if status.behind > _MAX_LOG_LAG else ""


def _state(node: Node) -> str:
    return NodeState.Name(node.status.state).removeprefix("NODE_STATE_").lower()


class UpgradePlan:
    """One rolling upgrade."""

    def __init__(self, target: str, ids: Iterable[str], limit: float) -> None:
        """`ids` are the nodes to upgrade.

        Each node has `limit` seconds to start its upgrade, and then another `limit` seconds to recover.
        """
        self.target = target
        self.done: list[str] = []
        # The ID of the node being upgraded. The next snapshot must include its release.
        self.current = ""
        # That node's last known state, used while no manager responds.
        self._node = Node()
        self._left = set(ids)
        self._limit = limit
        self._since = 0.0
        self._begun = False
        self._refusal = ""
        self._healthy_since: float | None = None
        self._before = Snapshot()

    def begun(self, now: float) -> None:
        """Record that the current node has accepted the upgrade request."""
        self._begun, self._since = True, now

    def not_begun(self, why: str) -> None:
        """Record that the current node was unreachable. The request will be retried."""
        self._refusal = why

    def step(self, snapshot: Snapshot, now: float) -> Step:
        """Decide the next step."""
        nodes = {node.id: node for node in snapshot.nodes}
        if not snapshot.error:
            self._choose(nodes, now)
            if not self.current:
                return Step(Do.DONE)
        self._node = node = nodes.get(self.current, self._node)
        release = snapshot.releases.get(self.current)
        if not self._begun and self._is_under_way(release):
            # The answer to the request was lost, or another client started the upgrade.
            self.begun(now)
        if self._begun and (failure := self._failure(release)):
            return Step(Do.STOP, node, failure)
        why = snapshot.error or (self._missing(node, release, snapshot) if self._begun else self._obstacle(node, nodes))
        if why:
            self._healthy_since = None
        elif self._begun:
            return self._settle(node, now)
        if now - self._since > self._limit:
            return Step(Do.STOP, node, f"{why or self._refusal} (for {now - self._since:.0f} s)")
        if snapshot.error and self._takes_quorum(node):
            # Replace the managers' error, which would advise forcing a new cluster.
            unlock = f"; {_UNLOCK}" if self._before.autolock else ""
            why = f"it is one of two managers, so the swarm has no quorum until it is back{unlock}"
        if why:
            return Step(Do.WAIT, node, why)
        self._before = snapshot
        return Step(Do.BEGIN, node)

    def _takes_quorum(self, node: Node) -> bool:
        return self._begun and is_manager(node) and sum(map(is_manager, self._before.nodes)) == 2

    def _choose(self, nodes: Mapping[str, Node], now: float) -> None:
        """Choose the next node. Nodes that were removed from the swarm meanwhile are skipped."""
        self._left &= set(nodes)
        if self.current not in self._left:
            self.current = next((node.id for node in in_order(nodes.values()) if node.id in self._left), "")
            self._since, self._begun, self._refusal, self._healthy_since = now, False, "", None

    def _settle(self, node: Node, now: float) -> Step:
        """Decide whether the healthy node has stayed healthy for long enough."""
        self._healthy_since = now if self._healthy_since is None else self._healthy_since
        if now - self._healthy_since < SETTLED_SECONDS:
            return Step(Do.WAIT, node, "is back; checking that it stays healthy")
        self._left.discard(node.id)
        self.done.append(node.id)
        return Step(Do.NEXT, node)

    def _is_under_way(self, release: NodeRelease | None) -> bool:
        if release is None:
            return False
        upgrade = release.upgrade
        return is_done(release, self.target) or (
            upgrade.state == Upgrade.STATE_INSTALLING and upgrade.version == self.target
        )

    def _failure(self, release: NodeRelease | None) -> str:
        """Why the installation itself failed; empty when it did not."""
        if release is None or release.upgrade.version != self.target:
            return ""
        if release.upgrade.state == Upgrade.STATE_INTERRUPTED:
            return "the installation was interrupted"
        if release.upgrade.state != Upgrade.STATE_FAILED:
            return ""
        lines = release.upgrade.output.splitlines() or ["apt failed without any output"]
        return next((line for line in lines if line.startswith("E: ")), lines[-1])

    def _obstacle(self, node: Node, nodes: Mapping[str, Node]) -> str:
        """Return why the node must not be restarted now, or ""."""
        # A node that is about to reboot looks healthy until it shuts down.
        if (rebooting := next(filter(is_expected_back, nodes.values()), None)) is not None:
            return f"{name_of(rebooting)} is being rebooted"
        for id in self.done:
            if id in nodes and (why := absent(nodes[id])):
                return f"{name_of(nodes[id])}, upgraded before, is no longer healthy: {why}"
        if not is_manager(node):
            return ""
        others = [other for other in nodes.values() if is_manager(other) and other.id != node.id]
        present = sum(not absent(other) for other in others)
        needed = (len(others) + 1) // 2 + 1
        # With two managers, quorum needs both, so it is enough that the other manager is healthy.
        if present >= min(needed, len(others)):
            return ""
        return f"only {present} of the other {len(others)} managers are healthy, and {needed} are needed for a quorum"

    def _missing(self, node: Node, release: NodeRelease | None, snapshot: Snapshot) -> str:
        """Return what has yet to recover before the next node is upgraded, or ""."""
        if why := self._lacks(node, release):
            locked = snapshot.autolock and is_manager(node) and absent(node)
            return f"{why}; {_UNLOCK}" if locked else why
        for name, (before, _) in self._before.services.items():
            running, wanted = snapshot.services.get(name, (0, 0))
            if running < min(before, wanted):
                return f"service {name} runs {running} of {min(before, wanted)} tasks"
        return ""

    def _lacks(self, node: Node, release: NodeRelease | None) -> str:
        if release is None or release.error:
            return release.error if release is not None else "it has not answered"
        if release.upgrade.state == Upgrade.STATE_INSTALLING:
            return "is installing it"
        if release.running != self.target:
            return f"its daemon still runs {release.running}"
        return release.unfinished or absent(node)
