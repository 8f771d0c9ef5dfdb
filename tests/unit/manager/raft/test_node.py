"""Whole managers over mutual TLS on loopback with real files: elect, replicate, crash, restart, grow, shrink."""

import asyncio
import copy
import errno
import shutil
import sys
import threading
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from flota.manager.raft.interface import MembershipRefused, NoQuorum, NotLeader, ProposalDropped, RaftConfig, Stopping
from flota.manager.raft.node import RaftNode
from flota.manager.raft.storage import Storage
from flota.rpc.errors import AlreadyExists
from tests.addresses import free_address

sys.path.insert(0, str(Path(__file__).parent))
from machines import Machines, eventually, leave


@pytest.fixture
async def machines(tmp_path: Path) -> AsyncIterator[Machines]:
    made = Machines(tmp_path, RaftConfig(snapshot_entries=50, keep_entries=10))
    yield made
    await made.down()


async def test_a_single_manager_keeps_its_entries_across_a_crash(machines: Machines) -> None:
    (only,) = await machines.up(1)
    for number in range(5):
        result = await only.node.propose(b"%d" % number)
        assert result == only.state.applied[-1]
    await machines.crash(only)
    await machines.start(only)
    await machines.leader()
    assert only.state.values == [b"0", b"1", b"2", b"3", b"4"]


async def test_a_single_manager_leads_at_once(tmp_path: Path) -> None:
    # The Raft clock never ticks during this test.
    machines = Machines(tmp_path, RaftConfig(tick=600, heartbeat=600, election=1200, request_timeout=60))
    only = machines.make("m1")
    await machines.start(only)
    try:
        assert await only.node.wait_for_leader() == ""
    finally:
        await machines.down()


async def test_a_joiner_becomes_a_voter_without_waiting_for_a_heartbeat(tmp_path: Path) -> None:
    machines = Machines(tmp_path, RaftConfig(tick=600, heartbeat=600, election=1200, request_timeout=60))
    first, second = machines.make("m1"), machines.make("m2")
    try:
        await machines.start(first)
        await machines.start(second, join=first.address)
        async with asyncio.timeout(60):
            await second.node.wait_until_voter()
    finally:
        await machines.down()


async def test_a_member_whose_server_cannot_start_unlocks_its_directory(tmp_path: Path) -> None:
    served = asyncio.get_running_loop().create_future()
    # The state machine and transport are not used until the server is up.
    parts = {"state_machine": None, "transport": None}
    opening = asyncio.create_task(RaftNode.open(tmp_path, node_id="m1", address="127.0.0.1:1", served=served, **parts))
    served.cancel()
    with pytest.raises(asyncio.CancelledError):
        await opening
    storage, loaded = Storage.open(tmp_path)
    storage.close()
    assert not loaded.entries


async def test_proposals_fail_after_the_driver_has_crashed(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    (only,) = await machines.up(1)

    def defect(_: int, __: bytes) -> object:
        raise RuntimeError("a defect")

    monkeypatch.setattr(only.state, "apply", defect)
    async with asyncio.timeout(60):
        with pytest.raises(ProposalDropped):
            await only.node.propose(b"applied by nobody")
        with pytest.raises(Stopping):
            await only.node.propose(b"taken by nobody")


async def test_three_managers_replicate_and_a_follower_redirects_to_the_leader(machines: Machines) -> None:
    first, second, third = await machines.up(3)
    await asyncio.gather(*(first.node.propose(b"%d" % number) for number in range(200)))
    with pytest.raises(NotLeader) as caught:
        await second.node.propose(b"no")
    assert caught.value.leader_address == first.address
    await second.node.read_barrier()
    assert len(second.state.values) == 200
    await eventually(lambda: third.state.applied == first.state.applied)


async def test_nothing_acknowledged_is_lost_when_the_leader_crashes(machines: Machines) -> None:
    await machines.up(3)
    kept: list[bytes] = []
    for round_number in range(3):
        leader = await machines.leader()
        for number in range(40):
            value = b"%d.%d" % (round_number, number)
            await leader.node.propose(value)
            kept.append(value)
        await machines.crash(leader)
        successor = await machines.leader()
        assert [value for value in successor.state.values if value in kept] == kept
        await machines.start(leader)
    await eventually(lambda: all(machine.state.values == kept for machine in machines.all.values()))


async def test_a_manager_that_lags_behind_the_compacted_log_gets_a_snapshot(machines: Machines) -> None:
    first, _, third = await machines.up(3)
    await machines.crash(third)
    for number in range(200):
        await first.node.propose(b"%d" % number)
    await eventually(lambda: first.node.raft.log.first_index > 100)
    await machines.start(third)
    await eventually(lambda: third.state.applied == first.state.applied)
    assert third.node.raft.log.snapshot.index >= 50


@pytest.mark.parametrize("where", ["SnapshotFiles.draft", "SnapshotDraft.finish", "SnapshotDraft.keep"])
async def test_a_snapshot_that_fails_on_a_full_disk_is_reported_and_retried(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    first, _, third = await machines.up(3)
    await machines.crash(third)
    for number in range(200):
        await first.node.propose(b"%d" % number)
    await eventually(lambda: first.node.raft.log.first_index > 100)

    def is_full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(f"flota.manager.raft.snapshots.{where}", is_full)
        await machines.start(third)
        await eventually(lambda: "No space left" in third.node.disk_problem)
    await eventually(lambda: third.state.applied == first.state.applied)
    await eventually(lambda: third.node.disk_problem == "")
    # The failed attempts leave no files behind.
    snapshots = third.directory / "snapshots"
    await eventually(lambda: [path.suffix for path in snapshots.iterdir()] == [".snap"])


async def test_a_leader_replaces_its_corrupt_snapshot(machines: Machines) -> None:
    first, _, third = await machines.up(3)
    await machines.crash(third)
    for number in range(200):
        await first.node.propose(b"%d" % number)
    await eventually(lambda: first.node.raft.log.first_index > 100)
    damaged = max((first.directory / "snapshots").glob("*.snap"))
    data = bytearray(damaged.read_bytes())
    data[len(data) // 2] ^= 1
    damaged.write_bytes(data)
    await machines.start(third)
    await eventually(lambda: third.state.applied == first.state.applied)
    await machines.crash(first)
    await machines.start(first)


async def test_without_a_quorum_a_write_fails_and_names_the_missing_managers(
    machines: Machines,
) -> None:
    first, second, third = await machines.up(3)
    await machines.crash(second)
    await machines.crash(third)
    with pytest.raises(NoQuorum, match=r"Missing: m[23] .*m[23] .*force-new-cluster"):
        await first.node.propose(b"lost")
    await eventually(lambda: not first.node.is_leader)
    with pytest.raises(NoQuorum):
        await first.node.read_barrier()
    await machines.crash(first)
    await machines.start(first, force_new_cluster=True)
    await machines.leader()
    await first.node.propose(b"alone")
    assert first.state.values[-1] == b"alone"
    assert [status.node_id for status in first.node.members] == ["m1"]


async def test_a_graceful_stop_transfers_leadership_first(tmp_path: Path) -> None:
    # The Raft clock never ticks, so only a transfer can start an election.
    machines = Machines(tmp_path, RaftConfig(tick=600, heartbeat=600, election=1200, request_timeout=60, silence=600))
    try:
        first, *others = group = await machines.up(3)
        await eventually(lambda: all(len(machine.node.raft.conf.voters) == 3 for machine in group))
        await eventually(lambda: all(member.reachable for machine in group for member in machine.node.members))
        await machines.stop(first)
        assert await machines.leader() in others
    finally:
        await machines.down()


async def test_removal_preserves_the_quorum_and_notifies_the_removed_member(machines: Machines) -> None:
    first, second, third = await machines.up(3)
    await machines.crash(third)
    await eventually(lambda: not first.node.transport.reachable(third.node.raft.id))
    with pytest.raises(MembershipRefused, match="m3"):
        await first.node.remove_member("m2")
    await first.node.remove_member("m3")
    await machines.start(third)
    async with asyncio.timeout(60):
        await third.node.removed.wait()
    await leave(second, through=first)
    assert [status.node_id for status in first.node.members] == ["m1"]
    await first.node.propose(b"still here")
    with pytest.raises(MembershipRefused, match="last manager"):
        await first.node.remove_member("m1")


async def test_leadership_is_announced_only_when_everything_before_it_is_applied(machines: Machines) -> None:
    first, *_ = await machines.up(3)
    for number in range(20):
        await first.node.propose(b"%d" % number)
    seen: dict[str, int] = {}

    async def watch(name: str) -> None:
        async for leads in machines.all[name].node.leadership():
            if leads:
                seen[name] = len(machines.all[name].state.values)

    async with asyncio.TaskGroup() as group:
        watchers = [group.create_task(watch(name)) for name in ("m2", "m3")]
        await machines.crash(first)
        await eventually(lambda: bool(seen))
        for watcher in watchers:
            watcher.cancel()
    assert list(seen.values()) == [20]


async def test_a_joiner_answers_a_leader_that_is_missing_from_its_first_snapshot(machines: Machines) -> None:
    first, second = await machines.up(2)
    await first.node.transfer_leadership("m2")
    await eventually(lambda: second.node.is_leader)
    await second.node.remove_member("m1")
    await machines.stop(first)
    third = machines.make("m3")
    await machines.start(third, join=second.address)
    # The joiner restarts before it has caught up.
    await machines.crash(third)
    await machines.start(third, join=second.address)
    async with asyncio.timeout(60):
        await third.node.wait_until_voter()
    await leave(second, through=second)
    await eventually(lambda: third.node.is_leader)


async def test_a_restarted_member_answers_a_leader_that_joined_while_it_was_down(machines: Machines) -> None:
    first, _, third = await machines.up(3)
    await machines.crash(third)
    fourth = machines.make("m4")
    await machines.start(fourth, join=first.address)
    async with asyncio.timeout(60):
        await fourth.node.wait_until_voter()
    await eventually(lambda: {"m4"} <= {one.node_id for one in first.node.members if one.voter})
    await first.node.transfer_leadership("m4")
    await eventually(lambda: fourth.node.is_leader)
    await fourth.node.propose(b"news")
    await machines.start(third)
    await eventually(lambda: third.state.values == [b"news"])
    assert {status.node_id for status in third.node.members} == {"m1", "m2", "m3", "m4"}


@pytest.mark.parametrize("leads", [False, True])
async def test_a_member_that_restarts_at_a_new_address_is_found_there(machines: Machines, leads: bool) -> None:
    first, *others = await machines.up(3)
    moved = first if leads else others[1]
    await machines.crash(moved)
    moved.address = free_address()
    leader = await machines.leader()
    await leader.node.propose(b"meanwhile")
    await machines.start(moved)
    await eventually(lambda: moved.state.values == [b"meanwhile"])

    def known_everywhere() -> bool:
        views = [machine.node.members for machine in machines.all.values()]
        return all(moved.address in {member.address for member in members} for members in views)

    await eventually(known_everywhere)
    assert len(moved.node.members) == 3


@pytest.mark.parametrize("swapped", [False, True])
async def test_members_that_all_changed_address_reconnect_through_one_known_address(
    machines: Machines, swapped: bool
) -> None:
    group = await machines.up(3)
    await group[0].node.propose(b"before")
    await eventually(lambda: all(len(one.node.raft.conf.voters) == 3 for one in group))
    await machines.down()
    before = [machine.address for machine in group]
    for machine, others in zip(group, [*before[1:], before[0]], strict=True):
        machine.address = others if swapped else free_address()
        await machines.start(machine)
    if not swapped:
        for machine in group[1:]:
            machine.node.finder.hint([group[0].address])

    def reach_each_other() -> bool:
        pairs = [(one.node.transport, other) for one in group for other in group if other is not one]
        return all(transport.address_of(other.node.raft.id) == other.address for transport, other in pairs)

    await eventually(reach_each_other)
    await (await machines.leader()).node.propose(b"after")
    await eventually(lambda: all(machine.state.values == [b"before", b"after"] for machine in group))


async def test_the_clone_of_a_member_cannot_replace_it(machines: Machines, tmp_path: Path) -> None:
    leader, original, _ = await machines.up(3)
    clone = copy.copy(original)
    clone.address, clone.directory = free_address(), shutil.copytree(original.directory, tmp_path / "clone")
    await clone.start()
    try:
        with pytest.raises(AlreadyExists, match="has a copy of its disk"):
            await clone.node.transport.join(leader.address, clone.address, original.node.raft.id)
        await leader.node.propose(b"later")
        await eventually(lambda: original.state.values == [b"later"])
        assert clone.address not in {member.address for member in leader.node.members}
        assert clone.state.values == []
    finally:
        await clone.crash()


async def test_a_failed_sync_acknowledges_nothing_and_the_member_recovers(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    (only,) = await machines.up(1)
    await only.node.propose(b"kept")

    def fails(_: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("flota.manager.raft.segment.os.fdatasync", fails)
        with pytest.raises(NoQuorum, match=r"cannot write to its disk: \[Errno 5\] Input/output error"):
            await only.node.propose(b"perhaps")
        assert not only.node.is_leader
        # Later calls fail immediately with the same error.
        for call in (only.node.wait_for_leader(), only.node.read_barrier(), only.node.propose(b"never")):
            with pytest.raises(NoQuorum, match="cannot write to its disk"):
                await call
    await eventually(lambda: only.node.is_leader)
    await only.node.propose(b"after")
    await machines.crash(only)
    await machines.start(only)
    await machines.leader()
    assert [value for value in only.state.values if value in (b"kept", b"after")] == [b"kept", b"after"]


async def test_entries_kept_for_slow_followers_are_limited_in_bytes(tmp_path: Path) -> None:
    machines = Machines(tmp_path, RaftConfig(snapshot_entries=50, keep_entries=500, keep_bytes=10_000))
    try:
        (only,) = await machines.up(1)
        for _ in range(60):
            await only.node.propose(bytes(1000))
        log = only.node.raft.log
        await eventually(lambda: log.first_index > 1)
        assert 5 < log.snapshot.index - log.first_index + 1 <= 10
    finally:
        await machines.down()


async def test_a_leader_reports_its_replacement_while_its_disk_hangs(machines: Machines) -> None:
    await machines.up(3)
    node, released = (await machines.leader()).node, threading.Event()
    leadership = node.leadership()
    assert await anext(leadership)
    waiting = asyncio.gather(node._disk.thread.call(released.wait), node.propose(b"x"), return_exceptions=True)
    try:
        assert not await asyncio.wait_for(anext(leadership), 20)
    finally:
        released.set()
        await waiting


async def test_a_manager_whose_node_was_removed_says_so(machines: Machines) -> None:
    first, second = await machines.up(2)
    await machines.crash(second)
    first.trust = replace(first.trust, removed_nodes=frozenset({"m2"}))
    await machines.start(second)
    await eventually(second.node.removed.is_set)
    assert str(second.node.quorum.error()) == "this node was removed from the swarm's managers"
