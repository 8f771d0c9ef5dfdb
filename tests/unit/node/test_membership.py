"""What a node keeps on its disk, and which processes it runs, as its membership changes."""

import asyncio
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flota.base.background import cancel
from flota.manager.raft.encryption import KeyRing
from flota.node import certificate, clone, join, leave
from flota.node import record as records
from flota.node.autolock import Keys, is_sealed
from flota.node.cluster_sync import ClusterSync
from flota.node.node import Node
from flota.node.options import DaemonOptions
from flota.node.paths import NodePaths
from flota.node.process import ChildFailed
from flota.node.serving import Local
from flota.node.unlock import unlock
from flota.rpc.auth.identity import Identity
from flota.rpc.auth.unlock_keys import new_unlock_key, unlock_key_text
from flota.rpc.errors import FailedPrecondition, PermissionDenied, Unavailable
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.local_pb2 import InfoRequest, InitRequest, ManagerReport
from flota.v1.process_pb2 import NodeRecord
from flota.v1.specs_pb2 import DashboardConfig
from flota.v1.types_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.roots import new_root
from tests.unit.node.machines import GRACE_PERIOD, ROOT, daemon, has_log, issued, restarted


async def test_a_restart_keeps_the_membership_and_the_log(manager, swarm):
    node = await restarted(manager)
    assert node.require_manager() is node.manager
    assert node.other_managers() == [swarm.address]
    assert has_log(node)


async def test_a_forced_new_cluster_forgets_the_other_managers_also_after_a_restart(manager):
    await join.init(manager, InitRequest(force_new_cluster=True))
    assert manager.bootstrap is None
    assert (await restarted(manager)).other_managers() == []


async def test_a_forced_new_cluster_that_fails_keeps_the_other_managers(manager, swarm):
    manager.manager.start.side_effect = ChildFailed("the log is damaged")
    with pytest.raises(ChildFailed):
        await join.init(manager, InitRequest(force_new_cluster=True))
    manager.manager.ensure_running.assert_awaited()
    assert not manager.manager_config().HasField("init")
    assert manager.other_managers() == (await restarted(manager)).other_managers() == [swarm.address]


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


async def test_a_manager_that_cannot_be_demoted_leaves_only_by_force(manager):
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


async def test_a_node_that_the_leader_calls_a_clone_stops_its_tasks(manager):
    await ClusterSync(manager)._apply(SessionMessage(clone_reason="the original runs"))
    manager.worker.reconfigure.assert_awaited()
    assert manager.worker_config().node_id == ""


@pytest.mark.parametrize(("responder", "is_clone"), [("n1", True), ("n2", False)])
async def test_a_manager_is_a_clone_only_if_its_own_id_answers_at_its_former_address(
    manager, swarm, monkeypatch, responder, is_clone
):
    swarm.node_id = responder
    former = NodeRecord(advertise_address=swarm.address)
    assert bool(await clone.returned_original(manager.identity, former, manager.record)) == is_clone
    manager.record.MergeFrom(former)
    await manager.save_record()
    monkeypatch.setattr("flota.node.addresses.interface_with", AsyncMock(return_value=""))
    assert (await restarted(manager)).is_manager != is_clone


def test_copies_of_a_disk_get_different_boot_ids_that_last_until_a_reboot(tmp_path):
    for name in ("original", "copy"):
        (tmp_path / name).write_text("earlier-boot 1234")
    original = clone.boot_id(tmp_path / "original")
    assert clone.boot_id(tmp_path / "original") == original != clone.boot_id(tmp_path / "copy")


async def test_a_locked_manager_starts_nothing_until_it_gets_the_right_key(manager):
    key = new_unlock_key()
    ring = KeyRing.open(manager.paths.raft)
    ring.renew(key)
    await manager.apply_manager_report(ManagerReport(locked=True, identity_secrets=ring.identity_secrets))
    # The daemon was killed, so it has left the decrypted key behind.
    node = daemon(manager.paths, manager.worker.channel)
    await node.start()
    assert not node.paths.open_identity.exists()
    with pytest.raises(PermissionDenied, match="invalid key"):
        await unlock(node, unlock_key_text(new_unlock_key()))
    for require in (node.require_manager, node.require_worker):
        with pytest.raises(FailedPrecondition, match="needs to be unlocked"):
            require()
    node.worker.ensure_running.assert_not_called()

    await unlock(node, unlock_key_text(key))
    node.require_worker().ensure_running.assert_awaited()
    node.require_manager().ensure_running.assert_awaited()
    assert node.manager_config().unlock_keys == [key]
    with pytest.raises(FailedPrecondition, match="is not locked"):
        await unlock(node, unlock_key_text(key))


async def test_after_a_rotation_of_the_unlock_key_only_the_new_secret_opens_the_nodes_key(manager):
    for secrets in ([b"old"], [b"old", b"new"]):
        await manager.apply_manager_report(ManagerReport(locked=True, identity_secrets=secrets))
    stored = Identity(manager.paths.identity).key_pem
    assert Keys(secrets=(b"new",)).opened(stored) == manager.identity.key_pem
    with pytest.raises(ValueError, match="is sealed"):
        Keys(secrets=(b"old",)).opened(stored)


async def test_a_key_that_was_on_disk_before_autolock_is_replaced_once(manager):
    sync = ClusterSync(manager)
    await manager.apply_manager_report(ManagerReport(locked=True, identity_secrets=[b"secret"]))
    keys = [manager.identity.key_pem]
    for _ in range(2):
        await sync._renew_if_due()
        keys.append(manager.identity.key_pem)
    assert keys[0] != keys[1] == keys[2]


async def test_a_demoted_manager_restarts_without_the_unlock_key(manager):
    await manager.apply_manager_report(ManagerReport(locked=True, identity_secrets=[b"secret"]))
    await manager.renewed(issued(NODE_ROLE_WORKER))
    assert (await restarted(manager)).identity.role == NODE_ROLE_WORKER


async def test_a_node_trusts_a_new_root_only_if_that_root_has_signed_its_certificate(manager):
    former = new_root().certificate
    await manager.trust_root(manager.identity, former)
    for announced, trusted in ((new_root().certificate, former), (ROOT.certificate, ROOT.certificate)):
        await ClusterSync(manager)._apply(SessionMessage(node={"id": "n1"}, root_ca=announced))
        assert Identity(manager.paths.identity).root_pem == trusted


async def test_only_the_nodes_own_session_replaces_its_stored_managers(manager):
    for node_id, managers in (("n1", [{"node_id": "n3"}]), ("n1", []), ("former", [{"node_id": "n4"}])):
        await ClusterSync(manager)._apply(SessionMessage(node={"id": node_id}, managers=managers))
        assert [peer.node_id for peer in records.load(manager.paths.record).managers] == ["n3"]


@pytest.mark.parametrize("poll_error", [None, Unavailable("no leader")])
async def test_a_manager_leaves_after_its_demotion_and_the_removal_of_its_tasks(manager, swarm, poll_error):
    swarm.poll_error = poll_error
    await leave.leave(manager, force=False)
    assert swarm.changes == ["demotion asked", "demoted", "tasks removed"]
    manager.manager.stop.assert_awaited()
    assert list(manager.paths.state.iterdir()) == []


async def test_the_last_manager_erases_the_swarm_only_by_force(manager, swarm):
    swarm.manager_ids = ["n1"]
    with pytest.raises(FailedPrecondition, match="erases all current state"):
        await leave.leave(manager, force=False)
    assert has_log(manager)
    assert swarm.changes == []
    await leave.leave(manager, force=True)
    assert not has_log(manager)


async def test_a_node_stays_a_member_if_its_worker_refuses_to_leave(manager, swarm):
    await manager.renewed(issued(NODE_ROLE_WORKER))
    swarm.error = FailedPrecondition("a volume is being moved")
    with pytest.raises(FailedPrecondition, match="being moved"):
        await leave.leave(manager, force=False)
    assert (await restarted(manager)).is_member


async def test_a_forced_new_cluster_applies_the_given_settings_and_keeps_the_others(manager, swarm):
    swarm.spec.encryption.auto_lock_managers = True
    await join.init(manager, InitRequest(force_new_cluster=True, spec={"ca": {"node_cert_expiry": {"seconds": 7200}}}))
    assert swarm.spec.encryption.auto_lock_managers
    assert swarm.spec.ca.node_cert_expiry.seconds == 7200


async def test_a_worker_cannot_force_a_new_cluster(manager):
    await manager.renewed(issued(NODE_ROLE_WORKER))
    with pytest.raises(FailedPrecondition, match="not a swarm manager"):
        await join.init(manager, InitRequest(force_new_cluster=True))


async def test_an_ordinary_leave_gives_the_worker_unlimited_time(manager, swarm):
    await leave.leave(manager, force=False)
    assert swarm.time_to_stop is None


async def test_a_forced_leave_allows_for_both_grace_periods(manager, swarm):
    await leave.leave(manager, force=True)
    assert swarm.time_to_stop > 2 * GRACE_PERIOD + 15


async def test_a_worker_that_fails_to_remove_its_tasks_is_stopped_with_its_secrets(manager, swarm):
    swarm.error = Unavailable("the runtime hangs")
    await leave.leave(manager, force=True)
    manager.worker.stop.assert_awaited()
    assert not manager.is_member


async def test_a_manager_at_its_old_address_does_not_take_itself_for_the_original(manager, swarm):
    swarm.node_id = "n1"
    manager.record.advertise_address = swarm.address
    assert not await clone.original_manager(manager.identity, manager.record)
    assert not await clone.returned_original(manager.identity, manager.record, manager.record)


async def test_no_process_starts_while_an_earlier_one_may_still_write_the_log(manager, monkeypatch):
    awaited = []

    async def until_ended(name, pid_file):
        getattr(manager, name).ensure_running.assert_not_called()
        awaited.append(name)

    monkeypatch.setattr("flota.node.node.until_predecessor_ended", until_ended)
    await manager.start()
    assert sorted(awaited) == ["manager", "worker"]


async def test_an_expired_manager_that_cannot_sign_for_itself_is_not_advised_to_leave(manager, monkeypatch):
    next_year = certificate.now() + timedelta(days=365)
    monkeypatch.setattr(certificate, "now", lambda: next_year)
    node = await restarted(manager)
    assert "cannot sign another one" in node.expired
    assert has_log(node)


async def test_a_crashed_manager_asks_for_an_unlock_key_only_if_the_daemon_lacks_it(manager):
    manager.manager.running = False
    key = new_unlock_key()
    ring = KeyRing.open(manager.paths.raft)
    with pytest.raises(FailedPrecondition, match="is not locked"):
        await unlock(manager, unlock_key_text(key))
    ring.renew(key)
    await unlock(manager, unlock_key_text(key))
    assert manager.manager_config().unlock_keys == [key]


async def test_a_node_judges_its_expiry_by_the_renewed_certificate(manager):
    former = manager.identity.certificate
    await manager.renewed(issued(NODE_ROLE_MANAGER))
    assert manager.identity.certificate != former


async def test_the_dashboards_key_is_private_and_an_existing_certificate_is_kept(manager):
    manager.dashboard._write_files()
    assert (manager.paths.dashboard / "key.pem").stat().st_mode & 0o777 == 0o600
    (manager.paths.dashboard / "cert.pem").write_text("the admin's")
    manager.dashboard._write_files()
    assert (manager.paths.dashboard / "cert.pem").read_text() == "the admin's"


@pytest.mark.parametrize(("days_left", "renews"), [(80, False), (10, True)])
async def test_a_certificate_is_renewed_before_it_expires(manager, monkeypatch, days_left, renews):
    former = manager.identity.certificate
    monkeypatch.setattr("flota.node.cluster_sync._now", lambda: former.not_valid_after_utc - timedelta(days=days_left))
    await ClusterSync(manager)._renew_if_due()
    assert (manager.identity.certificate != former) == renews


@on_virtual_time
async def test_a_session_message_makes_the_node_check_its_certificate_at_once():
    identity = SimpleNamespace(node_id="n1")
    node = AsyncMock(lock=asyncio.Lock(), identity=identity)
    sync, checks = ClusterSync(node), []

    async def check():
        checks.append("checked")
        await asyncio.sleep(0.1)
        return True

    sync._renew_if_due, sync._seconds_left = check, lambda: 10
    renewing = asyncio.create_task(sync._renew())
    await asyncio.sleep(1)
    assert checks == []
    await sync._apply(SessionMessage(node={"id": "n1"}))
    await asyncio.sleep(1)
    assert checks == ["checked"]
    await cancel(renewing)


@on_virtual_time
async def test_the_wait_for_encrypted_keys_ends_with_the_managers_report(tmp_path):
    node = daemon(NodePaths(tmp_path, tmp_path), None)
    waiting = asyncio.create_task(node.until_keys_locked())
    for is_locked in (False, True):
        await node.apply_manager_report(ManagerReport(locked=is_locked))
        await asyncio.sleep(1)
        assert waiting.done() == is_locked


async def test_a_worker_gets_no_identity_before_the_node_has_a_record(newcomer):
    await newcomer.take_identity(issued(NODE_ROLE_WORKER))
    assert newcomer.worker_config().node_id == ""


async def test_info_describes_the_machine_and_its_manager_if_the_worker_does_not(manager):
    manager.worker.error = manager.manager.error = manager.worker.last_failure = manager.manager.last_failure = ""
    info = await Local(manager).Info(InfoRequest(), None)
    assert (info.description.hostname, info.description.platform.os) == (manager.hostname, "linux")
    assert info.local_manager == manager.record.listen_address


def test_the_names_of_a_machine_outside_a_swarm_include_no_unspecified_address(tmp_path):
    node = Node(DaemonOptions(docker_listen="0.0.0.0:2376"), NodePaths(tmp_path, tmp_path))
    assert set(node.names()) == {node.hostname, "localhost", "127.0.0.1"}


@on_virtual_time
async def test_the_dashboard_stops_on_its_former_port_when_it_is_moved_or_turned_off(tmp_path):
    dashboard, served = daemon(NodePaths(tmp_path, tmp_path), None).dashboard, set()

    async def serve(wanted):
        served.add(wanted.port)
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            served.remove(wanted.port)
            raise

    dashboard._serve = serve
    for port, ports in ((8443, {8443}), (9443, {9443}), (0, set())):
        await dashboard.apply(DashboardConfig(port=port))
        await asyncio.sleep(1)
        assert served == ports
