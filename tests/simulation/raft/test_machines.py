"""Machines that break Raft's assumptions: a disk rolled back to a snapshot, a successor with a slow disk."""

import shutil

import pytest

from flota.v1.raft_pb2 import ConfChange, Member
from tests.simulation.raft.history import check
from tests.simulation.raft.world import CALM, CoreWorld


class Scripted(CoreWorld):
    """A world with clients and only the faults that the test injects."""

    def __enter__(self):
        self._short_reigns = False
        self.slow = None
        for machine in self.machines.values():
            machine.start()
        self.after(0.5, lambda: self._call(0))
        self.live(3)
        return self

    def __exit__(self, *error):
        for machine in self.machines.values():
            if machine.up:
                machine.storage.close()

    def live(self, seconds):
        self._live_until(self.now + seconds)

    def disk_delay(self, id):
        # Longer than any election timeout.
        return 1.3 if id == self.slow else super().disk_delay(id)


@pytest.mark.parametrize("seed", range(8))
def test_a_member_whose_disk_is_rolled_back_catches_up(seed, tmp_path):
    with Scripted(seed, 3, tmp_path) as world:
        machine = world.leader()
        if seed % 2:
            # Give the disk snapshot entries that are overwritten later. They must never be treated as committed.
            world._flood()
        world.live(0.1)
        machine.crash()
        shutil.copytree(machine.directory, tmp_path / "snapshot")
        world.live(3)
        world._heal()
        machine.start()
        # In 12 s the leader compacts its log, so it has to send a Raft snapshot.
        world.live(2 if seed < 4 else 12)
        assert machine.core.log.applied > 1
        machine.crash()
        world.live(0.5)
        shutil.rmtree(machine.directory)
        shutil.copytree(tmp_path / "snapshot", machine.directory)
        machine.durable_index = machine.durable_term = 0
        world._end_of_storm()
        world.live(CALM)
        world._check_agreement()
        check(world.history)


@pytest.mark.parametrize("seed", range(4))
def test_leadership_is_handed_to_a_new_voter_with_a_slow_disk(seed, tmp_path):
    with Scripted(seed, 3, tmp_path) as world:
        world._calm = True
        leader, successor = world.leader(), world._add_machine(4)
        successor.start()
        for kind in (ConfChange.TYPE_ADD_LEARNER, ConfChange.TYPE_ADD_VOTER):
            world.live(2)
            assert leader.change(ConfChange(changes=[ConfChange.Change(type=kind, member=Member(raft_id=4))]))
        world.slow = successor.id
        world.live(0.1)
        leader.core.begin_round()
        leader.core.transfer_leadership(successor.id)
        leader.pump()
        world.live(6)
        assert world.leader() is successor
