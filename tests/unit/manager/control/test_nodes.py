"""Nodes: Raft status, role changes and their limits, removal, and certificate revocation."""

import datetime

import pytest
from cryptography import x509

from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.manager.ca.service import KEPT_REMOVALS
from flota.manager.clocks.clock import seconds
from flota.manager.raft.interface import MemberStatus
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, OutOfSequence
from flota.specs.syntax.mounts import parse_mount
from flota.v1.control_pb2 import (
    GetNodeRequest,
    ListFilters,
    ListNodesRequest,
    RemoveNodeRequest,
    UpdateNodeRequest,
)
from flota.v1.objects_pb2 import ManagerStatus, Node, Service, Task
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability, NodeRole
from tests.unit.manager.control.cluster import DOWN, MANAGER, WORKER, ControlPlane
from tests.unit.manager.control.specs import refused
from tests.unit.manager.control.users import copy


async def update(cluster: ControlPlane, hostname: str, **fields: object) -> Node:
    """Set fields of a node's spec, using the node's current version."""
    node = cluster.node(hostname)
    spec = NodeSpec.FromString(node.spec.SerializeToString())
    for name, value in fields.items():
        setattr(spec, name, value)
    request = UpdateNodeRequest(node_id=node.id, version=node.meta.version, spec=spec)
    return (await cluster.control.UpdateNode(request, None)).node


async def test_a_reservation_needs_a_valid_name(cluster: ControlPlane) -> None:
    with refused(InvalidArgument, "invalid reserved-for 'a b': allowed are up to 63 letters…"):
        await update(cluster, "m1", reserved_for="a b")
    assert (await update(cluster, "m1", reserved_for="db")).spec.reserved_for == "db"


async def test_responses_include_a_managers_raft_status(cluster: ControlPlane) -> None:
    await cluster.add_node("m2", MANAGER)
    await cluster.add_node("w1")
    cluster.members[1] = MemberStatus(2, cluster.node("m2").id, "10.0.0.2:2377", True, False, reachable=False)
    answer = await cluster.control.ListNodes(ListNodesRequest(), None)
    nodes = {node.description.hostname: node for node in answer.nodes}
    assert nodes["m1"].manager_status.leader
    assert nodes["m1"].manager_status.reachability == ManagerStatus.REACHABILITY_REACHABLE
    assert nodes["m2"].manager_status.reachability == ManagerStatus.REACHABILITY_UNREACHABLE
    assert nodes["m2"].manager_status.address == "10.0.0.2:2377"
    assert not nodes["w1"].HasField("manager_status")
    # The Raft status is added to the response only. It is not stored.
    assert not cluster.node("m1").manager_status.leader


async def test_a_manager_missing_from_raft_has_unknown_reachability(cluster: ControlPlane) -> None:
    await cluster.add_node("m2", MANAGER)
    cluster.members.pop()
    answer = await cluster.control.GetNode(GetNodeRequest(node_id="m2"), None)
    assert answer.node.manager_status.reachability == ManagerStatus.REACHABILITY_UNKNOWN


async def test_nodes_are_found_by_hostname_and_listed_by_role(cluster: ControlPlane) -> None:
    await cluster.add_node("w1")
    node = (await cluster.control.GetNode(GetNodeRequest(node_id="w1"), None)).node
    assert node.id == cluster.node("w1").id
    request = ListNodesRequest(filters=ListFilters(roles=[NodeRole.NODE_ROLE_WORKER]))
    answer = await cluster.control.ListNodes(request, None)
    assert [node.description.hostname for node in answer.nodes] == ["w1"]
    await cluster.add_node("w1")
    with refused(InvalidArgument, "node 'w1' is ambiguous: 2 nodes match, for example …"):
        await cluster.control.GetNode(GetNodeRequest(node_id="w1"), None)


async def test_an_update_is_stored_and_an_unchanged_spec_keeps_the_version(cluster: ControlPlane) -> None:
    await cluster.add_node("w1")
    after = await update(cluster, "w1", availability=NodeAvailability.NODE_AVAILABILITY_DRAIN)
    assert after.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
    assert (await update(cluster, "w1")).meta.version == after.meta.version


async def test_an_update_with_a_stale_version_is_refused(cluster: ControlPlane) -> None:
    old = await cluster.add_node("w1")
    stale = cluster.node("w1").meta.version.index
    await update(cluster, "w1", availability=NodeAvailability.NODE_AVAILABILITY_PAUSE)
    newest = cluster.node("w1").meta.version.index
    request = UpdateNodeRequest(node_id=old.id, spec=old.spec)
    request.version.index = stale
    said = f"update out of sequence: node w1 is at version {newest}, the request rests on version {stale}"
    with refused(OutOfSequence, said):
        await cluster.control.UpdateNode(request, None)


async def test_invalid_node_updates_are_refused(cluster: ControlPlane) -> None:
    with refused(InvalidArgument, "invalid availability 7: allowed are active, pause and drain"):
        await update(cluster, "m1", availability=7)
    with refused(InvalidArgument, "invalid role 7: allowed are worker and manager"):
        await update(cluster, "m1", desired_role=7)
    with refused(InvalidArgument, "the request has no node spec"):
        await cluster.control.UpdateNode(UpdateNodeRequest(node_id="m1"), None)
    with refused(NotFound, "node nope not found"):
        await cluster.control.UpdateNode(UpdateNodeRequest(node_id="nope", spec=NodeSpec()), None)


async def test_the_last_manager_cannot_be_demoted(cluster: ControlPlane) -> None:
    await cluster.add_node("w1")
    with refused(FailedPrecondition, "node m1: attempting to demote the last manager of the swarm"):
        await update(cluster, "m1", desired_role=WORKER)


async def test_a_demotion_must_leave_a_quorum(cluster: ControlPlane) -> None:
    await cluster.add_node("m2", MANAGER)
    await cluster.add_node("m3", MANAGER, DOWN)
    # Without m2 the group would be m1 and m3, and both would be needed.
    with refused(FailedPrecondition, "demoting node m2 would leave 1 reachable of 2 managers, and 2 are needed …"):
        await update(cluster, "m2", desired_role=WORKER)
    assert (await update(cluster, "m3", desired_role=WORKER)).spec.desired_role == WORKER


async def test_the_only_voter_can_be_demoted_straight_after_the_promotion_of_a_ready_node(
    cluster: ControlPlane,
) -> None:
    await cluster.add_node("w1", WORKER, DOWN)
    await cluster.add_node("w2")
    await update(cluster, "w1", desired_role=MANAGER)
    with refused(FailedPrecondition, "demoting node m1 would leave 0 reachable …"):
        await update(cluster, "m1", desired_role=WORKER)
    await update(cluster, "w2", desired_role=MANAGER)
    assert (await update(cluster, "m1", desired_role=WORKER)).spec.desired_role == WORKER


async def test_a_pending_promotion_can_be_cancelled(cluster: ControlPlane) -> None:
    await cluster.add_node("w1")
    assert (await update(cluster, "w1", desired_role=MANAGER)).role == WORKER
    # The node is not a Raft member yet, so demoting it cannot break the quorum.
    assert (await update(cluster, "w1", desired_role=WORKER)).spec.desired_role == WORKER


async def test_removal_requires_a_worker_that_is_down_or_force(cluster: ControlPlane) -> None:
    await cluster.add_node("m2", MANAGER)
    await cluster.add_node("w1")
    manager = "node m2 is a manager and a member of the Raft group: demote it to worker first"
    for force in (False, True):
        with refused(FailedPrecondition, manager):
            await cluster.control.RemoveNode(RemoveNodeRequest(node_id="m2", force=force), None)
    with refused(
        FailedPrecondition, "node w1 is ready, not down: drain it and run `flota swarm leave` on it first, or use force"
    ):
        await cluster.control.RemoveNode(RemoveNodeRequest(node_id="w1"), None)
    await cluster.control.RemoveNode(RemoveNodeRequest(node_id="w1", force=True), None)
    with refused(NotFound, "node w1 not found"):
        await cluster.control.RemoveNode(RemoveNodeRequest(node_id="w1", force=True), None)


@pytest.mark.parametrize(
    ("mount", "replicas", "swarm_waits", "is_refused"),
    [
        ("source=data", 1, False, True),
        ("source=data,readonly", 1, False, False),
        ("source=data,readonly", 2, True, True),
        ("source=data,lease=20s", 1, False, False),
        ("source=data{{.Task.Slot}}", 2, False, True),
        ("source=uploads", 2, False, False),
        ("type=bind,source=/srv/data", 1, False, True),
        ("type=bind,source=/etc/localtime", 1, False, False),
    ],
)
@pytest.mark.parametrize(
    "status",
    [{"state": "NODE_STATE_DISCONNECTED", "back_by": {}}, {"state": DOWN, "daemon_stopped": True, "may_serve": True}],
)
async def test_a_stopped_daemon_is_not_removed_beside_its_running_writer(
    cluster, status, mount, replicas, swarm_waits, is_refused
) -> None:
    swarm = copy(cluster.store.cluster)
    swarm.spec.lost_after.never = swarm_waits
    await cluster.put(swarm)
    spec = {"container": {"mounts": [parse_mount(f"{mount},target=/data")]}}
    task = Task(id="t", service_id="db", slot=1, node_id="w1", spec=spec, desired_state="TASK_STATE_RUNNING")
    task.status.state = task.desired_state
    service = Service(id="db", spec={"annotations": {"name": "db"}, "task": spec, "replicated": {"replicas": replicas}})
    objects = Node(id="w1", status=status), service, task
    await cluster.store.update(lambda tx: list(map(tx.create, objects)))
    if is_refused:
        with pytest.raises(FailedPrecondition, match=r"would run twice.*drain it.*force"):
            await cluster.control.RemoveNode(RemoveNodeRequest(node_id="w1"), None)
    await cluster.control.RemoveNode(RemoveNodeRequest(node_id="w1", force=is_refused), None)
    assert cluster.store.nodes.get("w1") is None


async def test_a_removed_node_is_blocklisted_until_its_certificate_expires(cluster: ControlPlane) -> None:
    root_pem, root_key = create_root()
    csr, _ = create_request()
    signer = Signer(root_pem, root_key)
    node = await cluster.add_node("w1", state=DOWN)
    signed = Node.FromString(cluster.node("w1").SerializeToString())
    life = datetime.timedelta(days=400)
    signed.certificate.certificate_chain = signer.sign(csr, node.id, WORKER, "c1", life)
    await cluster.put(signed)
    old = cluster.store.cluster
    assert old is not None
    long_gone = type(old).FromString(old.SerializeToString())
    for number in range(KEPT_REMOVALS + 1):
        long_gone.removed_nodes[f"ancient{number}"].FromSeconds(1 + number)
    await cluster.put(long_gone)
    await cluster.control.RemoveNode(RemoveNodeRequest(node_id="w1"), None)
    after = cluster.store.cluster
    assert after is not None
    assert set(after.removed_nodes) == {node.id, *long_gone.removed_nodes} - {"ancient0"}
    ends = x509.load_pem_x509_certificate(signed.certificate.certificate_chain).not_valid_after_utc
    assert seconds(after.removed_nodes[node.id]) == pytest.approx(ends.timestamp(), abs=1)
