"""A recovery from the state in a backup to running tasks, on virtual time. Real nodes are in tests/cluster/backups."""

import asyncio
import copy
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
from google.protobuf.empty_pb2 import Empty

from flota.admin.recovery.inventory import State, lost_volumes
from flota.base.background import cancel
from flota.manager.alerts.loop import Deliveries, Notifications
from flota.manager.controllers.acme.loop import CertificateLoop
from flota.manager.controllers.schedules.loop import Schedules
from flota.manager.controllers.stacks.loop import StackController
from flota.manager.leader.leader_loops import loop_groups
from flota.manager.operations.swarm.backup_targets import repository_of
from flota.manager.recovery.state import prepare_state
from flota.manager.recovery.suspension import wait_while
from flota.manager.volumes.backups.loop import BackupLoop
from flota.rpc.backups import read_backup
from flota.rpc.errors import AlreadyExists, FailedPrecondition, Unavailable
from flota.specs.recovery import is_isolated
from flota.stacks.records import pack, unpack
from flota.terminal.failures import CommandFailed
from flota.v1.backups_pb2 import (
    BackupRepository,
    BackupStatus,
    PlanRecoveryRequest,
    RecoverVolumeRequest,
    SetBackupTargetRequest,
)
from flota.v1.control_pb2 import RunServiceRequest, UpdateServiceRequest
from flota.v1.following_pb2 import SyncStackRequest
from flota.v1.recovery_pb2 import LostVolume, Recovery
from flota.v1.releases_pb2 import Gate
from flota.v1.stack_pb2 import StackRevision, StoredRevision
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.recovery.swarm import SNAPSHOT, in_virtual_time

RELEASED = Path(__file__).parents[3] / "released"


@in_virtual_time
async def test_a_service_starts_only_when_the_replacement_node_has_all_its_volumes(swarm):
    old = swarm.node("w1").id
    await swarm.give("w1", "data", "wal")
    await swarm.create("db", "source=data", "source=wal", constraints=["node.hostname==w1", f"node.id=={old}"])
    await swarm.create("web")
    await swarm.add_task("db", 1, "w1")
    await swarm.lose(["data", "wal"])
    assert old in swarm.store.cluster.removed_nodes
    async with swarm.leading():
        assert swarm.places("web") == []
        with pytest.raises(FailedPrecondition, match="add --map w1=NODE"):
            await swarm.restore(0)
        await swarm.replace(w1="n2")
        await swarm.restore(0)
        await swarm.start()
        assert (len(swarm.places("web")), swarm.places("db")) == (1, [])
        assert swarm.service("db").waits_for == "the recovery of volume wal"
        assert await swarm.is_unfinished()
        with pytest.raises(FailedPrecondition, match="has started all services"):
            await swarm.calls.FinishRecovery(Empty(), None)
        await swarm.restore(1)
        await swarm.start()
        assert swarm.places("db") == [(1, "n2")]
        assert await swarm.is_unfinished()
        with pytest.raises(FailedPrecondition, match="recovered and in use"):
            await swarm.calls.PlanRecovery(PlanRecoveryRequest(choices={0: {"source": LostVolume.SOURCE_EMPTY}}), None)
        await swarm.calls.FinishRecovery(Empty(), None)
        assert not await swarm.is_unfinished()
        for call in (swarm.start(), swarm.restore(0), swarm.calls.GetRecoveryTargets(Empty(), None)):
            with pytest.raises(FailedPrecondition, match="has finished"):
                await call


@in_virtual_time
async def test_the_restored_snapshot_replaces_an_older_one_in_the_backup_status(swarm):
    await swarm.give("w1", "data")
    await swarm.create("db", "source=data")
    await swarm.add_task("db", 1, "w1")
    older = BackupStatus(id="s", target="nas", volume="data", last={"id": "older", "origin": "earlier"})
    await swarm.store.update(lambda tx: tx.create(older))
    await swarm.lose(["data"])
    await swarm.restore(0)
    assert swarm.store.backup_statuses.get("s").last == SNAPSHOT


@in_virtual_time
async def test_an_interrupted_restore_completes_but_an_unrelated_volume_is_not_adopted(swarm):
    await swarm.give("w1", "data", "left")
    await swarm.lose(["data", "left"])
    swarm.loses_answer = True
    with pytest.raises(Unavailable):
        await swarm.restore(0)
    await swarm.restore(0)
    assert (swarm.restores, swarm.store.cluster.recovery.volumes[0].done) == (1, True)
    await swarm.give("n1", "left")
    with pytest.raises(AlreadyExists, match="--volume left=keep"):
        await swarm.restore(1)
    await swarm.calls.PlanRecovery(PlanRecoveryRequest(choices={1: {"source": LostVolume.SOURCE_EXISTING}}), None)
    await swarm.restore(1)
    assert swarm.store.volume_homes.by("name", "left")[0].hostname == "n1"


@in_virtual_time
async def test_a_volume_on_a_new_node_is_replaced_on_request(swarm):
    await swarm.give("w1", "data")
    await swarm.lose(["data"])
    await swarm.give("n1", "data")
    for _ in range(2):
        [volume] = (await swarm.calls.RecoverVolume(RecoverVolumeRequest(replace=True), None)).volumes
    assert (swarm.restores, volume.done, volume.removing) == (1, True, "")


@in_virtual_time
async def test_files_in_a_volumes_device_can_be_kept_but_not_replaced(swarm):
    node = copy.deepcopy(swarm.node("w1"))
    node.description.volumes.add(name="data", options={"o": "bind", "device": "/srv"})
    await swarm.put(node)
    await swarm.lose(["data"])
    swarm.backups.restore_on_node = AsyncMock(side_effect=AlreadyExists("/srv has files"))
    with pytest.raises(AlreadyExists, match=r"add --volume data=keep$"):
        await swarm.restore(0)


@in_virtual_time
async def test_a_volume_without_files_is_not_kept(swarm):
    old, keep = copy.deepcopy(swarm.node("w1")), {"source": LostVolume.SOURCE_EXISTING}
    old.description.volumes.add(name="disk", options={"o": "bind", "device": "/srv"})
    old.description.volumes.add(name="plain")
    await swarm.put(old)
    await swarm.lose()
    new = copy.deepcopy(swarm.node("n1"))
    new.description.volumes.add(name="plain", is_empty=True)
    await swarm.put(new)
    await swarm.calls.PlanRecovery(PlanRecoveryRequest(choices={0: keep, 1: keep}), None)
    swarm.ask = AsyncMock(side_effect=FailedPrecondition("/srv has no files"))
    for index in (0, 1):
        with pytest.raises(FailedPrecondition, match=r"nothing to keep .* has no files"):
            await swarm.restore(index)
    assert [call.args[1].rpartition("/")[2] for call in swarm.ask.call_args_list] == ["RequireFiles"]


@in_virtual_time
async def test_volumes_of_one_task_stay_together_and_slots_keep_their_numbers(swarm):
    await swarm.give("w1", "a-1", "a-2", "a-3", "b-1", "b-2", "b-3")
    await swarm.create("db", "source=a-{{.Task.Slot}}", "source=b-{{.Task.Slot}}", replicated={"replicas": 2})
    for slot in (1, 3):
        await swarm.add_task("db", slot, "w1")
    await swarm.lose(["a-1", "a-3", "b-1", "b-3"])
    async with swarm.leading():
        for index, volume in enumerate(swarm.store.cluster.recovery.volumes):
            if volume.source:
                await swarm.restore(index)
        await swarm.start()
        assert [(slot, bool(node)) for slot, node in swarm.places("db")] == [(1, True), (3, True)]


@in_virtual_time
async def test_a_global_services_volume_is_named_after_the_replacement(swarm):
    await swarm.give("w1", "logs-w1")
    await swarm.create("agent", "source=logs-{{.Node.Hostname}}", **{"global": {}})
    await swarm.add_task("agent", 0, "w1")
    await swarm.lose(["logs-w1"])
    with pytest.raises(FailedPrecondition, match="belongs to w1"):
        await swarm.restore(0)
    await swarm.replace(w1="n2")
    await swarm.restore(0)
    assert [one.name for one in swarm.node("n2").description.volumes] == ["logs-n2"]


@in_virtual_time
async def test_a_global_services_volume_does_not_replace_that_of_another_lost_node(swarm):
    await swarm.create("agent", "source=logs", **{"global": {}})
    for name in ("m1", "w1"):
        await swarm.give(name, "logs")
        await swarm.add_task("agent", 0, name)
    await swarm.lose(["logs"])
    await swarm.replace(m1="n1", w1="n1")
    source = {"source": LostVolume.SOURCE_BACKUP, "target": "nas", "snapshot_id": SNAPSHOT.id}
    await swarm.calls.PlanRecovery(PlanRecoveryRequest(choices={0: source, 1: source}), None)
    await swarm.restore(0)
    with pytest.raises(FailedPrecondition, match="n1 replaces several nodes"):
        await swarm.calls.RecoverVolume(RecoverVolumeRequest(index=1, replace=True), None)
    assert swarm.restores == 1


@in_virtual_time
async def test_a_finished_job_is_not_repeated_and_a_service_waits_for_its_image(swarm):
    await swarm.create("migrate", replicated_job={"total_completions": 1})
    await swarm.add_task("migrate", 1, "w1", TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_COMPLETE)
    await swarm.create("web")
    await swarm.lose()
    async with swarm.leading():
        await swarm.start(missing_images=["docker.io/library/db:latest"])
        assert swarm.places("web") == []
        await swarm.start()
        assert (len(swarm.places("web")), swarm.places("migrate")) == (1, [])


@in_virtual_time
async def test_a_new_hostname_repeats_no_finished_job_and_no_release_command(swarm):
    pin = ["node.hostname==w1"]
    await swarm.create("migrate", constraints=pin, replicated_job={"total_completions": 1})
    await swarm.add_task("migrate", 1, "w1", TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_COMPLETE)
    await swarm.create("web", constraints=pin, replicated={"replicas": 1}, release={"command": ["migrate"]})
    released = copy.deepcopy(swarm.service("web"))
    released.gate.stage = Gate.STAGE_OPEN
    await swarm.put(released)
    await swarm.lose()
    async with swarm.leading():
        await swarm.replace(w1="n2")
        await swarm.start()
        assert (swarm.places("migrate"), swarm.places("web")) == ([], [(1, "n2")])
        assert swarm.service("web").gate == released.gate


@in_virtual_time
async def test_a_replacement_may_have_the_hostname_of_another_lost_node(swarm):
    for name in ("m1", "w1"):
        await swarm.create(f"on-{name}", constraints=[f"node.hostname=={name}"])
    await swarm.lose()
    for name in ("m1", "w1"):
        await swarm.add_node(name)
    async with swarm.leading():
        for _ in range(2):
            await swarm.replace(m1="w1", w1="m1")
        await swarm.start()
        assert (swarm.places("on-m1"), swarm.places("on-w1")) == ([(1, "w1")], [(1, "m1")])


@in_virtual_time
async def test_a_service_avoids_the_replacement_of_a_node_that_it_avoided(swarm):
    await swarm.create("web", constraints=["node.hostname != W1", f"node.id!={swarm.node('w1').id}"])
    await swarm.lose()
    await swarm.replace(w1="n2")
    constraints = swarm.service("web").spec.task.placement.constraints
    assert constraints == ["node.hostname!=n2", f"node.id!={swarm.node('n2').id}"]


@in_virtual_time
async def test_a_node_that_replaces_both_an_excluded_and_an_allowed_node_is_not_excluded(swarm):
    await swarm.create("web", constraints=["node.hostname!=w1"])
    await swarm.lose()
    await swarm.replace(w1="n2", m1="n2")
    assert swarm.service("web").spec.task.placement.constraints == ["node.hostname!=w1"]


@in_virtual_time
async def test_no_rollback_returns_to_a_lost_node(swarm):
    await swarm.create("db", constraints=["node.hostname==w1"])
    first = swarm.service("db")
    second = copy.deepcopy(first.spec)
    second.task.container.image = "db:2"
    update = UpdateServiceRequest(service_id=first.id, spec=second, version=first.meta.version)
    await swarm.control.UpdateService(update, None)
    content = pack(StackRevision(services=[first.spec]))
    await swarm.put(StoredRevision(id="r", stack="shop", number=1, content=content))
    await swarm.lose()
    await swarm.replace(w1="n2")
    previous = swarm.service("db").previous_spec
    assert previous.task.container.image == first.spec.task.container.image
    specs = [one.spec for one in swarm.store.histories.get(first.id).revisions]
    specs += [previous, *unpack(swarm.store.stack_revisions.get("r").content).services]
    assert [one.task.placement.constraints for one in specs] == [["node.hostname==n2"]] * 4


@in_virtual_time
async def test_a_pending_task_starts_when_its_node_is_replaced_later(swarm):
    await swarm.create("web", constraints=["node.hostname==w1"])
    await swarm.lose()
    async with swarm.leading():
        await swarm.start()
        assert swarm.places("web") == [(1, "")]
        await swarm.replace(w1="n2")
        await asyncio.sleep(5)
        assert swarm.places("web") == [(1, "n2")]
        assert swarm.service("web").previous_spec.task.placement.constraints == ["node.hostname==n2"]


@in_virtual_time
async def test_new_credentials_replace_the_stored_ones_and_external_loops_resume_at_the_end(swarm):
    await swarm.lose()
    keys = b"AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b"
    access = {"url": "s3:https://s3.example.com/copy", "password": b"x\n", "credentials": keys}
    for _ in range(2):
        await swarm.calls.PlanRecovery(PlanRecoveryRequest(access=access), None)
    stored = repository_of(swarm.store, swarm.store.backup_targets.by_name("nas"), "")
    assert (stored.url, stored.credentials, stored.read_only) == (access["url"], keys, False)
    assert len(swarm.store.secrets) == 2
    resumed = asyncio.create_task(wait_while(swarm.store, is_isolated))
    await asyncio.sleep(60)
    assert not resumed.done()
    assert await swarm.is_unfinished()
    await swarm.start()
    assert resumed.done()


@in_virtual_time
async def test_a_recovery_refuses_the_url_of_another_backup_target(swarm):
    target = {"name": "offsite", "url": "/offsite", "password_secret": "password"}
    await swarm.backups.SetBackupTarget(SetBackupTargetRequest(target=target), None)
    access = BackupRepository(url="/offsite/", password=b"x")
    with pytest.raises(CommandFailed, match="is the target offsite, not nas"):
        State.parse(b"".join(swarm.store.snapshot()())).target_name(access, "nas")
    await swarm.lose()
    with pytest.raises(FailedPrecondition, match="this recovery is from the target nas: use /mnt"):
        await swarm.calls.PlanRecovery(PlanRecoveryRequest(access=access), None)
    assert swarm.store.backup_targets.by_name("nas").url == "/mnt"


@in_virtual_time
async def test_a_drill_does_not_touch_external_systems(swarm):
    await swarm.create("files", "source=nfs,volume-opt=type=nfs,volume-opt=device=:/x,volume-opt=o=addr=192.0.2.1")
    await swarm.create("mailing", replicated_job={"total_completions": 1})
    driver = {"name": "gelf", "options": {"gelf-address": "udp://192.0.2.1:12201"}}
    await swarm.create("web", replicated={"replicas": 1}, task={"log_driver": driver})
    await swarm.lose(drill=True)
    resumed = asyncio.create_task(wait_while(swarm.store, is_isolated))
    async with swarm.leading():
        await swarm.start()
        assert swarm.places("files") == swarm.places("mailing") == []
        [task] = swarm.store.tasks
        assert not task.HasField("log_driver")
    assert repository_of(swarm.store, swarm.store.backup_targets.by_name("nas"), "").read_only
    await swarm.calls.FinishRecovery(Empty(), None)
    assert not resumed.done()
    assert not await swarm.is_unfinished()
    await cancel(resumed)


@in_virtual_time
async def test_a_drill_suspends_the_loops_that_act_on_external_systems(swarm):
    await swarm.lose(drill=True)
    await swarm.start()
    groups = loop_groups(swarm.operations, MagicMock(servicers=[], external_servicers=[]))
    waits = {one.name: asyncio.create_task(one.until_allowed()) for one in groups if one.until_allowed}
    await asyncio.sleep(1)
    suspended = {name for name, wait in waits.items() if not wait.done()}
    assert suspended >= {loop.name for loop in (Schedules, BackupLoop, CertificateLoop, Notifications, Deliveries)}
    assert StackController.name in waits.keys() - suspended
    with pytest.raises(FailedPrecondition, match="drill"):
        await swarm.control.SyncStack(SyncStackRequest(name="shop"), None)
    await cancel(*waits.values())


@in_virtual_time
async def test_alarms_wait_until_the_recovered_services_had_time_to_start(swarm):
    groups = loop_groups(swarm.operations, MagicMock(servicers=[], external_servicers=[]))
    [until_allowed] = [one.until_allowed for one in groups if one.name == Notifications.name]
    await asyncio.wait_for(until_allowed(), 1)
    await swarm.lose()
    resumed = asyncio.create_task(until_allowed())
    await asyncio.sleep(600)
    await swarm.start()
    assert not resumed.done()
    await asyncio.wait_for(resumed, 60)


@in_virtual_time
async def test_a_drill_refuses_to_run_a_scheduled_job(swarm):
    await swarm.create("mailing", replicated_job={"total_completions": 1}, schedule={"cron": "@daily"})
    await swarm.lose(drill=True)
    await swarm.start()
    with pytest.raises(FailedPrecondition, match="no scheduled job runs in a drill"):
        await swarm.control.RunService(RunServiceRequest(service_id=swarm.service("mailing").id), None)


@pytest.mark.parametrize("file", sorted(RELEASED.glob("*/swarm.backup")), ids=lambda file: file.parent.name)
def test_a_backup_of_an_earlier_release_can_be_recovered(file):
    with file.open("rb") as content:
        data = read_backup(content, file.name).snapshot()
    before = State.parse(data)
    recovery = Recovery(nodes=before.lost_nodes(), volumes=lost_volumes(before, {}))
    after = State.parse(prepare_state(data, recovery, 0.0))
    assert before.nodes
    assert set(after.cluster.removed_nodes) >= set(before.nodes) - set(after.nodes) == set(before.nodes)
    assert (after.secrets, after.services.keys()) == (before.secrets, before.services.keys())
    assert all(one.recovery_hold.reason for one in after.services.values())
