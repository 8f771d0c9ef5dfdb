"""The snapshots that a running member takes, sends and installs."""

import asyncio

import pytest

from flota.base.conditions import PERSISTENCE
from flota.manager.raft import snapshots
from flota.manager.raft.encryption import KeyRing
from flota.manager.raft.interface import RaftConfig
from flota.manager.raft.storage import Storage
from flota.v1.raft_pb2 import Entry, SnapshotMeta, TermStart
from tests.unit.manager.raft.cores import configuration
from tests.unit.manager.raft.driver import driven, failing, message, settle


async def offer(driver, index, conf=None):
    """Pass a snapshot of the leader to the member. Its state has the value `a`."""
    meta = SnapshotMeta(index=index, term=2, conf_state=conf or configuration())
    announcement = message(2, "SNAPSHOT", term=2, snapshot=meta)
    arrival = driver.node.begin_snapshot(announcement)
    await arrival.write(b"2 61\n")
    await arrival.finish()
    assert arrival.size == 5
    driver.node.receive_snapshot(announcement, arrival)
    await settle()


async def write(node, count):
    for _ in range(count):
        await node.propose(b"a")
        await settle()


@driven
async def test_a_received_snapshot_replaces_state_log_and_peers_and_leaves_no_draft(driver):
    node = await driver.start(config=RaftConfig(snapshot_bytes=4))
    await driver.append(Entry(data=b"old"), commit=2)
    driver.disk.write_time = 0.02
    for _ in range(3):
        await offer(driver, 9, configuration([1, 2, 4]))
    await asyncio.sleep(0.01)
    await driver.receive(2, "HEARTBEAT", term=2)
    assert driver.peers.take("HEARTBEAT_RESPONSE")
    await asyncio.sleep(0.05)
    assert (driver.state.values, driver.peers.addresses()) == ([b"a"], ["m2:2377", "m4:2377"])
    assert (len(driver.files("snapshots/*")), driver.metric("sync_seconds_count")) == (1, 2)
    await driver.append(Entry(data=b"new"), commit=10)
    await asyncio.sleep(0.05)
    assert node.raft.log.snapshot.index == 9
    await driver.open()
    await asyncio.sleep(0.2)
    assert driver.state.values == [b"a", b"new"]


@driven
async def test_no_snapshot_is_taken_while_one_is_installed(driver):
    node = await driver.start(config=RaftConfig(snapshot_bytes=1))
    driver.disk.write_time = 0.02
    await driver.append(Entry(data=b"old"), commit=2)
    await offer(driver, 9)
    await asyncio.sleep(0.1)
    assert (node.raft.log.applied, driver.state.values) == (9, [b"a"])


@driven
async def test_a_snapshot_that_cannot_be_received_is_a_disk_problem(driver):
    node = await driver.start()
    with failing(snapshots, "write_all"), pytest.raises(OSError, match="Input/output"):
        await offer(driver, 9)
    assert node.disk_problem
    assert not driver.files("snapshots/*.tmp")


@pytest.mark.parametrize("limits", [{"snapshot_entries": 3, "keep_entries": 2}, {"snapshot_bytes": 3, "keep_bytes": 2}])
@driven
async def test_snapshots_recur_and_free_the_log_in_memory_and_on_disk(driver, limits):
    node = await driver.start(config=RaftConfig(segment_bytes=1, **limits))
    log, seen = node.raft.log, []
    for index in range(2, 8):
        await driver.append(Entry(data=b"a"), commit=index)
        seen.append((log.snapshot.index, log.first_index))
    assert seen == [(1, 2), (1, 2), (4, 3), (4, 3), (4, 3), (7, 6)]
    assert (len(driver.files("log/*")), driver.metric("snapshots_total")) == (2, 2)
    assert (await driver.open()).raft.log.term_starts == [TermStart(index=2, term=2)]


@driven
async def test_a_snapshot_does_not_overtake_the_log(driver):
    node = await driver.lead(config=RaftConfig(snapshot_entries=2))
    driver.disk.write_time = 0.3
    await write(node, 2)
    await asyncio.sleep(0.3)
    assert node.raft.log.snapshot.index == 1
    await asyncio.sleep(0.3)
    assert node.raft.log.snapshot.index == 4


@pytest.mark.parametrize("step", ["save_snapshot", "release"])
@driven
async def test_a_failed_snapshot_is_a_condition_until_one_succeeds(driver, step):
    node = await driver.open(config=RaftConfig(snapshot_bytes=1, keep_entries=0))
    driver.deadline.reschedule(PERSISTENCE + 10)
    with failing(Storage, step) as attempts:
        await write(node, 2)
    assert len(attempts) == (1 if step == "save_snapshot" else 2)
    asyncio.get_running_loop().jump(PERSISTENCE)
    assert driver.conditions.listed()
    if step == "save_snapshot":
        driver.configure(snapshot_bytes=100)
    await write(node, 2)
    assert not driver.conditions.listed()


async def leave_behind(driver):
    """Compact the log at index 3, which member 3 lacks."""
    node = await driver.lead(config=RaftConfig(snapshot_bytes=1, keep_entries=0))
    driver.peers.ignoring = {3}
    await write(node, 1)
    node.raft.report_unreachable(3)
    return node


@driven
async def test_the_entries_after_a_snapshot_are_kept_until_it_has_arrived(driver):
    node = await leave_behind(driver)
    driver.peers.snapshot_time = 0.05
    await write(node, 2)
    assert (driver.peers.snapshots, node.raft.log.first_index) == ([(3, b"3 61\n")], 4)
    await asyncio.sleep(0.05)
    await driver.receive(3, "HEARTBEAT_RESPONSE", term=2)
    assert [entry.index for entry in driver.peers.take("APPEND")[-1].entries] == [4, 5]


@pytest.mark.parametrize("is_damaged", [False, True])
@driven
async def test_a_lost_or_damaged_snapshot_is_sent_again_after_a_pause(driver, is_damaged):
    await leave_behind(driver)
    driver.peers.ignoring = {"APPEND", "SNAPSHOT"}
    [file] = driver.files("snapshots/*")
    if is_damaged:
        file.write_bytes(b"")
    await driver.receive(3, "HEARTBEAT_RESPONSE", term=2)
    assert file.read_bytes()
    driver.peers.snapshots.clear()
    await asyncio.sleep(0.45)
    assert not driver.peers.snapshots
    await asyncio.sleep(0.2)
    assert (driver.peers.snapshots, driver.metric("snapshots_total")) == ([(3, b"3 61\n")], 1)


@driven
async def test_keys_are_replaced_as_soon_as_all_earlier_entries_are_applied(driver):
    node = await driver.start()
    await driver.append(Entry())
    with failing(KeyRing, "renew"), pytest.raises(OSError, match="Input/output"):
        await node.renew_keys(None)
    await driver.append(Entry(), commit=2)
    await node.renew_keys(None)
    await settle()
    assert (len(node.keys.ids), node.raft.log.snapshot.index) == (2, 1)
    await driver.append(commit=3)
    assert len(node.keys.ids) == 1
    await node.renew_keys(None)
    await node.renew_keys(None)
    await settle()
    assert len(node.keys.ids) == 1


@driven
async def test_a_key_rotation_replaces_all_retained_snapshots_and_then_ends(driver):
    node = await driver.open(config=RaftConfig(snapshot_bytes=1, max_snapshots=2))
    await write(node, 2)
    assert len(driver.files("snapshots/*")) == 2
    driver.configure(snapshot_bytes=100)
    await node.renew_keys(None)
    await settle()
    await write(node, 2)
    assert (len(driver.files("snapshots/*")), len(node.keys.ids), driver.metric("snapshot_seconds_count")) == (1, 1, 3)


@pytest.mark.parametrize("restarts", [False, True])
@driven
async def test_an_unfinished_key_rotation_continues_with_the_next_entry_or_start(driver, restarts):
    node = await driver.open()
    with failing(Storage, "forget_old_keys") as attempts:
        await node.renew_keys(None)
        await settle()
    assert (len(attempts), len(node.keys.ids)) == (1, 2)
    await (driver.open() if restarts else write(node, 1))
    assert len(driver.node.keys.ids) == 1


@driven
async def test_a_snapshot_under_keys_that_were_replaced_meanwhile_is_taken_again(driver):
    node = await driver.start()
    driver.disk.write_time = 0.02
    first = asyncio.create_task(node.renew_keys(None))
    await settle()
    await asyncio.gather(first, node.renew_keys(None))
    await asyncio.sleep(0.1)
    assert len(node.keys.ids) == 1


@driven
async def test_a_snapshot_is_sent_with_the_index_of_the_file_that_is_read(driver):
    node = await leave_behind(driver)
    # The core learns of a new file only after the thread that saved it has returned.
    snapshots.SnapshotFiles(driver.directory / "snapshots", node.keys).save(SnapshotMeta(index=4, term=2), [b"new"])
    await driver.receive(3, "HEARTBEAT_RESPONSE", term=2)
    assert driver.peers.snapshots == [(4, b"new")]
