"""An init, join or restore either lasts across a restart or leaves nothing, except for a vote that the swarm needs."""

import shutil
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from flota.manager.raft.storage import Storage
from flota.node import addresses
from flota.node import record as records
from flota.node.join import init, join
from flota.node.paths import NodePaths
from flota.node.process import ChildFailed
from flota.node.restore import restore
from flota.rpc.auth.unlock_keys import new_unlock_key, unlock_key_text
from flota.rpc.backups import write_backup
from flota.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied, Unavailable
from flota.v1.local_pb2 import AgentStatusResponse, InitRequest, JoinRequest, RestoreRequest
from flota.v1.raft_pb2 import Member
from flota.v1.store_pb2 import BackupHeader, StoreSnapshot
from tests.addresses import free_address
from tests.unit.manager.roots import new_root
from tests.unit.node.machines import ROOT, daemon, has_log, restarted

AUTOLOCK = {"encryption": {"auto_lock_managers": True}}


def own_addresses():
    return dict.fromkeys(("listen_address", "advertise_address"), free_address())


async def by_init(node, swarm, spec=None):
    await init(node, InitRequest(spec=spec, **own_addresses()))


async def by_join(node, swarm):
    await join(node, JoinRequest(addresses=[swarm.address], token=ROOT.join_tokens.manager, **own_addresses()))


async def by_restore(node, swarm, spec=None, **options):
    """Restore an encrypted backup, and return the snapshot in it."""
    key = new_unlock_key()
    snapshot = StoreSnapshot(objects=[{"cluster": {"id": "c1", "root_ca": ROOT, "spec": spec}}]).SerializeToString()

    async def parts():
        yield RestoreRequest(options={"unlock_key": unlock_key_text(key), **own_addresses(), **options})
        for piece in write_backup(BackupHeader(index=7), [snapshot], key):
            yield RestoreRequest(data=piece)

    await restore(node, parts())
    return snapshot


def become_voter(node):
    storage, _ = Storage.open(node.paths.raft)
    storage.save_member(Member(raft_id=2))
    storage.close()


@pytest.fixture(autouse=True)
def free_data_path_port(monkeypatch):
    monkeypatch.setattr("flota.node.join.holder", lambda port, protocol: "")


@pytest.mark.parametrize("enter", [by_init, by_join, by_restore])
async def test_a_new_membership_outlasts_a_restart(newcomer, swarm, enter):
    await enter(newcomer, swarm)
    newcomer.manager.start.assert_awaited_once()
    assert newcomer.session.node.id == newcomer.identity.node_id
    # A manager process that restarts must not create the swarm again.
    assert not newcomer.manager_config().HasField("init")
    node = await restarted(newcomer)
    assert node.is_manager
    # A worker without an id would remove the node's containers.
    assert node.worker_config().node_id == newcomer.identity.node_id


@pytest.mark.parametrize("enter", [by_init, by_join, by_restore])
async def test_a_failure_leaves_no_keys_and_can_be_retried(newcomer, swarm, enter):
    newcomer.manager.start.side_effect = [ChildFailed("the disk is full"), None]
    with pytest.raises(ChildFailed):
        await enter(newcomer, swarm)
    newcomer.manager.stop.assert_awaited()
    newcomer.worker.stop.assert_awaited()
    assert [path for path in newcomer.paths.state.parent.rglob("*") if path.is_file()] == []
    assert ("node removed" in swarm.changes) == (enter is by_join)
    await enter(newcomer, swarm)


@pytest.mark.parametrize("enter", [by_init, by_restore])
async def test_with_autolock_no_swarm_is_created_unless_its_keys_are_encrypted(newcomer, swarm, enter):
    newcomer.until_keys_locked = AsyncMock(side_effect=OSError("the disk is full"))
    with pytest.raises(FailedPrecondition, match="the disk is full"):
        await enter(newcomer, swarm, AUTOLOCK)
    assert not newcomer.is_member


async def test_a_decrypted_backup_is_private_and_exists_only_while_the_manager_starts(newcomer, swarm):
    given = []

    def start(config):
        file = Path(config().restore_file)
        given.append((file.read_bytes(), file.stat().st_mode & 0o777, config().restore_index))

    newcomer.manager.start.side_effect = start
    snapshot = await by_restore(newcomer, swarm)
    assert given == [(snapshot, 0o600, 7)]
    assert not (newcomer.paths.run / "restore").exists()


@pytest.mark.parametrize(
    ("error", "stays"), [(None, False), (PermissionDenied("no manager"), False), (Unavailable("no leader"), True)]
)
async def test_after_a_failed_join_a_voter_stays_unless_its_removal_is_confirmed(newcomer, swarm, error, stays):
    become_voter(newcomer)
    swarm.error = error
    newcomer.manager.start.side_effect = ChildFailed("too slow")
    with pytest.raises(FailedPrecondition if stays else ChildFailed, match="too slow"):
        await by_join(newcomer, swarm)
    assert newcomer.manager.ensure_running.called == stays
    assert (await restarted(newcomer)).is_manager == stays


async def test_after_a_failed_join_a_manager_still_votes_for_its_own_removal(newcomer, swarm):
    newcomer.manager.start.side_effect = ChildFailed("too slow")
    newcomer.manager.stop.side_effect = lambda: swarm.changes.append("stopped")
    with pytest.raises(ChildFailed):
        await by_join(newcomer, swarm)
    assert swarm.changes == ["left Raft", "stopped", "left Raft", "node removed"]


@pytest.mark.parametrize("is_voter", [False, True])
async def test_only_a_voter_resumes_its_join_after_a_power_failure(newcomer, swarm, tmp_path, is_voter):
    disk = tmp_path / "state"
    newcomer.manager.start.side_effect = lambda *_, **__: shutil.copytree(newcomer.paths.state, disk)
    if is_voter:
        become_voter(newcomer)
    await by_join(newcomer, swarm)
    rebooted = daemon(NodePaths(disk, tmp_path), newcomer.worker.channel)
    await rebooted.start()
    assert rebooted.is_manager == is_voter


async def test_a_member_refuses_a_backup_and_the_token_of_another_swarm(manager, swarm):
    with pytest.raises(FailedPrecondition, match="already part of a swarm"):
        await by_restore(manager, swarm)
    manager.addresses_changed = True
    with pytest.raises(FailedPrecondition, match="already part of a swarm"):
        await join(manager, JoinRequest(addresses=[swarm.address], token=new_root().join_tokens.manager))
    assert has_log(manager)


async def test_a_clone_takes_over_only_once_the_original_is_gone(manager, swarm, monkeypatch):
    request = JoinRequest(addresses=[swarm.address])
    manager.addresses_changed = True
    await manager.become_clone("the original runs")
    with monkeypatch.context() as patch:
        patch.setattr("flota.node.clone.original_manager", AsyncMock(return_value="the original runs"))
        with pytest.raises(FailedPrecondition, match="is a clone"):
            await join(manager, request)
    assert (await join(manager, request)).was_member
    assert manager.is_manager
    assert has_log(manager)


async def test_after_a_failed_join_a_manager_that_never_voted_keeps_no_certificate(newcomer, swarm):
    swarm.error = Unavailable("no leader")
    newcomer.manager.start.side_effect = ChildFailed("too slow")
    with pytest.raises(ChildFailed):
        await by_join(newcomer, swarm)
    assert not newcomer.paths.identity.exists()


async def test_the_manager_of_a_drill_knows_from_its_start_that_it_must_not_write_backups(newcomer, swarm):
    given = StoreSnapshot()
    newcomer.manager.start.side_effect = lambda config: given.ParseFromString(Path(config().restore_file).read_bytes())
    await by_restore(newcomer, swarm, recovery={"drill": True})
    assert given.objects[0].cluster.recovery.drill


async def test_a_join_with_an_unknown_availability_is_refused(newcomer, swarm):
    request = JoinRequest(addresses=[swarm.address], token=ROOT.join_tokens.manager, availability=7, **own_addresses())
    with pytest.raises(InvalidArgument, match="invalid availability 7"):
        await join(newcomer, request)


async def test_a_member_that_is_given_a_new_manager_stores_it_and_restarts_nothing(manager, swarm):
    manager.record.managers[1].address = manager.record.join_addresses[0] = free_address()
    await addresses.note_interfaces(manager.record, addresses.machine_interfaces)
    assert (await join(manager, JoinRequest(addresses=[swarm.address]))).was_member
    assert records.load(manager.paths.record).join_addresses[0] == swarm.address
    manager.worker.reconfigure.assert_not_called()
    manager.worker.ensure_running.assert_not_called()


async def test_a_member_stores_no_address_at_which_no_manager_answers(manager, swarm, monkeypatch):
    monkeypatch.setattr("flota.node.rejoin._CONNECT", 0)
    monkeypatch.setattr("flota.node.rejoin.worker_status", AsyncMock(return_value=AgentStatusResponse(session=True)))
    with pytest.raises(Unavailable, match="nothing was changed"):
        await join(manager, JoinRequest(addresses=[free_address()]))
    assert records.load(manager.paths.record).join_addresses == [swarm.address]


async def test_a_sole_manager_that_is_told_of_another_restarts_with_that_address(manager, swarm):
    """It may be a restored machine that leads a swarm of its own."""
    del manager.record.managers[1]
    await join(manager, JoinRequest(addresses=[swarm.address]))
    manager.manager.ensure_running.assert_awaited_once()
    assert manager.manager_config().rejoin_addresses == [swarm.address]


async def test_a_removed_node_must_leave_before_it_joins_again(manager, swarm, monkeypatch):
    monkeypatch.setattr("flota.node.rejoin.worker_status", AsyncMock(return_value=AgentStatusResponse(removed=True)))
    with pytest.raises(FailedPrecondition, match="already part of a swarm"):
        await join(manager, JoinRequest(addresses=[swarm.address]))
    manager.manager.stop.assert_not_called()
