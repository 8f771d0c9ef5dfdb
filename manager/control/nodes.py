"""Node RPCs: get, list, update (role, availability, labels), remove. Responses include each node's Raft status.

A manager must be demoted before it is removed. A demotion is refused if the remaining managers would have no quorum.
Semantics: SwarmKit's manager/controlapi/node.go.
"""

import math
import re
from collections.abc import Iterable
from typing import Any

from flota.manager.access.audit import describing
from flota.manager.ca.service import refusing
from flota.manager.control.base import ControlBase
from flota.manager.findings import nodes as node_findings
from flota.manager.findings.reboots.checks import Facts, short_name, tasks_on
from flota.manager.operations.admission.left_volumes import check_labels
from flota.manager.operations.lookup import find, matching, name_of
from flota.manager.operations.operation import check_version
from flota.manager.operations.rules import check_annotations
from flota.manager.orchestrator.supervision.lost_nodes.replacing import lost_after, may_have_started
from flota.manager.raft.interface import MemberStatus
from flota.manager.reports.availability import is_restarting, runs_without_daemon, set_spec
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs import features
from flota.specs.findings import to_message
from flota.specs.messages.error_reasons import Reason
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.copies import lease_of
from flota.specs.volumes.writers import is_only_writer
from flota.v1.control_pb2 import (
    CheckNodeChangeRequest,
    CheckNodeChangeResponse,
    GetNodeRequest,
    GetNodeResponse,
    ListNodesRequest,
    ListNodesResponse,
    RemoveNodeRequest,
    RemoveNodeResponse,
    UpdateNodeRequest,
    UpdateNodeResponse,
)
from flota.v1.objects_pb2 import Cluster, ManagerStatus, Node, Service, Task
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState

_SAFE_REMOVAL = "drain it and run `flota swarm leave` on it first, or use force"
_RESERVATION = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")


class Nodes(ControlBase):
    """The calls about nodes."""

    async def GetNode(self, request: GetNodeRequest, context: Any) -> GetNodeResponse:
        """One node by id or hostname."""
        await self.refresh_usage()
        store = await self._fresh()
        return GetNodeResponse(node=self._with_usage(self._completed(find(store.nodes, "node", request.node_id))))

    def _with_usage(self, node: Node) -> Node:
        """Return the node with its resource usage filled in."""
        usage = self._usage(node.id)
        if usage is None or node.status.state != NodeState.NODE_STATE_READY:
            return node
        shown = Node()
        shown.CopyFrom(node)
        shown.usage.CopyFrom(usage)
        return shown

    async def ListNodes(self, request: ListNodesRequest, context: Any) -> ListNodesResponse:
        """All nodes that fulfil the filters."""
        if request.with_usage:
            await self.refresh_usage()
        store = await self._fresh()
        nodes: Iterable[Node] = store.nodes
        if request.filters.roles:
            roles = set(request.filters.roles)
            nodes = [node for node in nodes if node.role in roles]
        members = self._members()
        shown = (self._with_clones(with_member(node, members)) for node in matching(nodes, request.filters))
        return ListNodesResponse(nodes=map(self._with_usage, shown) if request.with_usage else shown)

    async def UpdateNode(self, request: UpdateNodeRequest, context: Any) -> UpdateNodeResponse:
        """Update a node's spec.

        Raises OutOfSequence, NotFound, InvalidArgument, FailedPrecondition (refused demotion or label).
        """
        if not request.HasField("spec"):
            raise InvalidArgument("the request has no node spec")
        check_node_spec(request.spec)
        # Check first, because tasks begin to leave with the commit.
        store, facts = self._store, Facts(self._members(), self._open_calls)
        await store.catch_up()
        checked = find(store.nodes, "node", request.node_id)
        is_current = checked.meta.version.index == request.version.index
        findings = []
        if is_current:
            relabelled = Node()
            relabelled.CopyFrom(checked)
            relabelled.spec.CopyFrom(request.spec)
            await check_labels(store, checked, relabelled, self._operations)
            check = self._operations.check_task
            findings = await node_findings.of_update(store, self._clock, checked, request.spec, facts, check)

        def change(tx: Transaction) -> str:
            stored = find(tx.nodes, "node", request.node_id)
            # The node's own reports during the check must not make the request outdated.
            if not is_current or stored.spec != checked.spec:
                check_version(f"node {name_of(stored) or stored.id}", request.version, stored.meta.version)
            self._check_role(tx, stored, request.spec)
            for feature in features.used_by(request.spec, stored.spec):
                tx.check_feature(feature)
            if stored.spec != request.spec:
                changed = Node()
                changed.CopyFrom(stored)
                set_spec(changed, request.spec)
                tx.update(changed)
            return stored.id

        id = await self._commit(describing(change))
        return UpdateNodeResponse(node=self._completed(find(store.nodes, "node", id)), findings=to_message(findings))

    async def RemoveNode(self, request: RemoveNodeRequest, context: Any) -> RemoveNodeResponse:
        """Remove a node and revoke its certificate.

        Raises NotFound, FailedPrecondition (still a manager, or still up).
        """

        def change(tx: Transaction) -> tuple[Node, list[tuple[Service, Task]]] | None:
            if request.node_id and any(node.replaced_node_id == request.node_id for node in tx.nodes):
                # The node was already replaced when its machine rejoined. Report success, because scripts remove the
                # old node after a rejoin.
                return None
            node = find(tx.nodes, "node", request.node_id)
            self._check_removal(tx, node, request.force)
            if (cluster := tx.cluster) is not None:
                tx.update(refusing(cluster, node, self._clock.now()))
            tx.remove(node)
            return node, list(tasks_on(node, tx))

        removed = await self._commit(change)
        findings = [] if removed is None else await node_findings.of_removal(self._store, *removed)
        return RemoveNodeResponse(findings=to_message(findings))

    async def CheckNodeChange(self, request: CheckNodeChangeRequest, context: Any) -> CheckNodeChangeResponse:
        """Return the findings of a node's update or removal. Raises like UpdateNode and RemoveNode."""
        store = await self._fresh()
        node = find(store.nodes, "node", request.node_id)
        if request.HasField("spec"):
            check_node_spec(request.spec)
            self._check_role(store.trial(), node, request.spec)
            facts, check = Facts(self._members(), self._open_calls), self._operations.check_task
            findings = await node_findings.of_update(store, self._clock, node, request.spec, facts, check)
        else:
            self._check_removal(store.trial(), node, force=False)
            findings = await node_findings.of_removal(store, node, list(tasks_on(node, store)))
        return CheckNodeChangeResponse(findings=to_message(findings))

    def _check_role(self, tx: Transaction, node: Node, spec: NodeSpec) -> None:
        if node.spec.desired_role != spec.desired_role == NodeRole.NODE_ROLE_WORKER:
            check_demotion(node, tx.nodes, self._members())

    def _check_removal(self, tx: Transaction, node: Node, force: bool) -> None:
        check_removal(node, self._members(), force)
        if not force:
            _check_no_second_writer(node, tasks_on(node, tx), tx.cluster)

    def _completed(self, node: Node) -> Node:
        return self._with_clones(with_member(node, self._members()))

    def _with_clones(self, node: Node) -> Node:
        if not (addresses := self._clones(node.id)):
            return node
        shown = Node()
        shown.CopyFrom(node)
        shown.clones.extend(addresses)
        return shown


def check_node_spec(spec: NodeSpec) -> None:
    """Raises InvalidArgument."""
    check_annotations(spec.annotations)
    if spec.availability not in NodeAvailability.values():
        raise InvalidArgument.of("availability", spec.availability, "allowed are active, pause and drain")
    if spec.desired_role not in NodeRole.values():
        raise InvalidArgument.of("role", spec.desired_role, "allowed are worker and manager")
    if spec.reserved_for and not _RESERVATION.fullmatch(spec.reserved_for):
        allowed = "allowed are up to 63 letters, digits, '_', '.' and '-', beginning with a letter or digit"
        raise InvalidArgument.of("reserved-for", spec.reserved_for, allowed)


def check_demotion(node: Node, nodes: Iterable[Node], members: list[MemberStatus]) -> None:
    """Raise FailedPrecondition for the last manager, or if the remaining managers would have no quorum."""
    managers = [one for one in nodes if one.spec.desired_role == NodeRole.NODE_ROLE_MANAGER and one.id != node.id]
    if not managers:
        raise FailedPrecondition(
            f"node {name_of(node)}: attempting to demote the last manager of the swarm", reason=Reason.LAST_MANAGER
        )
    if not any(member.node_id == node.id and member.voter for member in members):
        return
    rest = [member for member in members if member.voter and member.node_id != node.id]
    reachable = sum(1 for member in rest if member.reachable or member.leader)
    needed = len(rest) // 2 + 1
    # The role manager postpones the demotion until the nodes that were just promoted have become voters.
    voters = {member.node_id for member in rest}
    joining = sum(other.id not in voters and other.status.state == NodeState.NODE_STATE_READY for other in managers)
    if 2 * (reachable + joining) <= len(rest) + joining:
        raise FailedPrecondition(
            f"demoting node {name_of(node)} would leave {reachable} reachable of {len(rest)} managers, "
            f"and {needed} are needed to decide anything: bring managers back first"
        )


def check_removal(node: Node, members: list[MemberStatus], force: bool) -> None:
    """Refuse to remove managers, and nodes that are up unless forced. Raises FailedPrecondition."""
    member, name = any(member.node_id == node.id for member in members), name_of(node) or node.id
    if member or NodeRole.NODE_ROLE_MANAGER in (node.spec.desired_role, node.role):
        raise FailedPrecondition(
            f"node {name} is a manager and a member of the Raft group: demote it to worker first",
            reason=Reason.NODE_IS_MANAGER,
            names={"name": name},
        )
    if node.status.state != NodeState.NODE_STATE_DOWN and not is_restarting(node) and not force:
        state = NodeState.Name(node.status.state).removeprefix("NODE_STATE_").lower()
        raise FailedPrecondition(
            f"node {name} is {state}, not down: {_SAFE_REMOVAL}", reason=Reason.NODE_NOT_DOWN, names={"name": name}
        )


def _check_no_second_writer(node: Node, tasks: Iterable[tuple[Service, Task]], cluster: Cluster | None) -> None:
    """Raise FailedPrecondition if a stopped daemon has left a task running that must not run twice."""
    if not (is_restarting(node) or runs_without_daemon(node)):
        return
    for service, task in tasks:
        writes_alone = any(is_only_writer(service.spec, mount) for mount in claims_of(service).lasting.mounts)
        is_unique = writes_alone or lost_after(service, cluster) == math.inf
        if task.slot and may_have_started(task) and is_unique and not lease_of(task.spec.container.mounts):
            raise FailedPrecondition(
                f"node {name_of(node) or node.id} is stopped, not down: task {short_name(task)} runs on without flota, "
                f"and would run twice. Start flota there, {_SAFE_REMOVAL}"
            )


def with_member(node: Node, members: Iterable[MemberStatus]) -> Node:
    """Return the node with its current Raft status filled in."""
    member = next((member for member in members if member.node_id == node.id), None)
    if member is None and not node.HasField("manager_status"):
        return node
    copy = Node()
    copy.CopyFrom(node)
    status = copy.manager_status
    if member is None:
        status.leader, status.reachability = False, ManagerStatus.REACHABILITY_UNKNOWN
        return copy
    status.raft_id, status.address, status.leader = member.raft_id, member.address, member.leader
    status.trouble, status.behind = member.disk_problem, member.behind
    status.round_trip_ms = round(member.round_trip * 1000)
    status.reachability = (
        ManagerStatus.REACHABILITY_REACHABLE
        if member.reachable or member.leader
        else ManagerStatus.REACHABILITY_UNREACHABLE
    )
    return copy
