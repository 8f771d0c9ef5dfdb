"""What a node keeps on its disk, and which processes it runs, as its membership changes.

The files, keys and certificates are real. The child processes only record their calls; tests/cluster/daemon runs them.
"""

from unittest.mock import AsyncMock, create_autospec

import pytest

from flota.manager.ca.certificates import Signer, create_request
from flota.manager.ca.join import IssuedIdentity
from flota.node import join, leave
from flota.node import record as records
from flota.node.autolock import is_sealed
from flota.node.node import Node
from flota.node.options import DaemonOptions
from flota.node.paths import NodePaths
from flota.node.process import ChildFailed
from flota.node.supervisor import Child
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import FailedPrecondition
from flota.v1.local_pb2 import AgentStatusResponse, InitRequest, ManagerReport
from flota.v1.process_pb2 import NodeRecord
from flota.v1.types_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from tests.unit.manager.roots import new_root

OWN, OTHER = "127.0.0.1:2377", "127.0.0.2:2377"


def issued(role):
    root = new_root()
    request, key = create_request()
    return IssuedIdentity("n1", "c1", role, Signer.of(root).sign(request, "n1", role, "c1"), key, root.certificate)


def daemon(paths):
    node = Node(DaemonOptions(), paths)
    for name in ("worker", "manager"):
        child = create_autospec(Child, instance=True)
        child.configure_mock(name=name, running=False, wanted=False)
        setattr(node, name, child)
    return node


@pytest.fixture
async def manager(tmp_path, monkeypatch):
    """One of two managers, with a file in its Raft directory."""
    monkeypatch.setattr("flota.node.clone.original_manager", AsyncMock(return_value=""))
    node = daemon(NodePaths(tmp_path / "state", tmp_path / "run"))
    node.paths.raft.mkdir(parents=True)
    node.paths.run.mkdir()
    (node.paths.raft / "entries").touch()
    await node.take_identity(issued(NODE_ROLE_MANAGER))
    peers = [{"node_id": "n1", "address": OWN}, {"node_id": "n2", "address": OTHER}]
    node.record = NodeRecord(
        listen_address=OWN, advertise_address=OWN, data_path_address="127.0.0.1", managers=peers, join_addresses=[OTHER]
    )
    await node.save_record()
    return node


async def restarted(node):
    await node.stop()
    successor = daemon(node.paths)
    await successor.start()
    return successor


def has_log(node):
    return (node.paths.raft / "entries").exists()


async def test_a_restart_keeps_the_membership_and_the_log(manager):
    node = await restarted(manager)
    assert node.require_manager() is node.manager
    assert node.other_managers() == [OTHER]
    assert has_log(node)


async def test_a_forced_new_cluster_forgets_the_other_managers_also_after_a_restart(manager, monkeypatch):
    monkeypatch.setattr(join, "apply_settings", AsyncMock())
    monkeypatch.setattr(join, "join_instructions", AsyncMock())
    await join.init(manager, InitRequest(force_new_cluster=True))
    assert manager.bootstrap is None
    assert (await restarted(manager)).other_managers() == []


async def test_a_forced_new_cluster_that_fails_keeps_the_other_managers(manager):
    manager.manager.start.side_effect = ChildFailed("the log is damaged")
    with pytest.raises(ChildFailed):
        await join.init(manager, InitRequest(force_new_cluster=True))
    assert manager.other_managers() == (await restarted(manager)).other_managers() == [OTHER]


async def test_init_on_a_member_is_refused_and_removes_nothing(manager):
    with pytest.raises(FailedPrecondition, match="already part of a swarm"):
        await join.init(manager, InitRequest())
    assert has_log(await restarted(manager))


async def test_only_a_demotion_removes_the_log_with_its_secrets(manager):
    await manager.renewed(issued(NODE_ROLE_MANAGER))
    assert has_log(manager)
    await manager.renewed(issued(NODE_ROLE_WORKER))
    manager.manager.stop.assert_awaited()
    assert list(manager.paths.state.rglob("entries")) == []
    with pytest.raises(FailedPrecondition, match="not a swarm manager"):
        manager.require_manager()


async def test_an_unreadable_identity_keeps_log_and_containers_until_a_forced_leave(manager):
    (manager.paths.identity / "cert.pem").write_text("damaged")
    node = await restarted(manager)
    with pytest.raises(FailedPrecondition, match="cannot be read"):
        await leave.leave(node, force=False)
    # A worker without a membership would remove the containers.
    node.worker.ensure_running.assert_not_called()
    assert has_log(node)

    await leave.leave(node, force=True)
    assert not node.is_member
    assert list(node.paths.state.iterdir()) == []


async def test_a_manager_that_cannot_be_demoted_leaves_only_by_force(manager, monkeypatch):
    monkeypatch.setattr(leave, "worker_status", AsyncMock(return_value=AgentStatusResponse()))
    manager.manager.channel_within.side_effect = TimeoutError
    with pytest.raises(FailedPrecondition, match="may lose the consensus"):
        await leave.leave(manager, force=False)
    assert has_log(manager)
    await leave.leave(manager, force=True)
    assert list(manager.paths.state.iterdir()) == []


async def test_an_interrupted_leave_removes_the_keys_at_the_next_start(manager):
    records.remove(manager.paths.record)
    node = await restarted(manager)
    assert list(node.paths.state.iterdir()) == []


async def test_autolock_leaves_no_readable_key_on_a_stopped_manager(manager):
    await manager.apply_manager_report(ManagerReport(locked=True, identity_secrets=[b"s" * 32]))
    assert is_sealed(Identity(manager.paths.identity).key_pem)
    # The key has been on the disk unencrypted, so it must be replaced.
    assert manager.key_exposed
    renewed = issued(NODE_ROLE_MANAGER)
    await manager.renewed(renewed)
    await manager.stop()
    [stored] = [file.read_bytes() for file in manager.paths.state.parent.rglob("key.pem")]
    assert is_sealed(stored)
    assert manager.keys.opened(stored) == renewed.key_pem


async def test_turning_autolock_off_lets_the_manager_restart_without_a_key(manager):
    for is_locked in (True, False):
        await manager.apply_manager_report(ManagerReport(locked=is_locked, identity_secrets=[b"s" * 32]))
    assert (await restarted(manager)).is_manager


async def test_a_clone_stays_out_of_the_swarm_and_keeps_its_log(manager):
    await manager.become_clone("the original runs")
    manager.manager.stop.assert_awaited()
    node = await restarted(manager)
    assert node.identity is None
    node.manager.ensure_running.assert_not_called()
    assert has_log(node)
