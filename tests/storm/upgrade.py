"""The storm's part `upgrade`: the swarm starts on the previous release, and its nodes are upgraded between faults."""

import sys
from pathlib import Path

from flota.lab import Lab
from tests.cluster.swarm import LabSwarm
from tests.released import disks
from tests.released.versions import PREVIOUS
from tests.storm import faults
from tests.storm.storm import Storm

# One fault for each node, so that even the shortest storm injects every fault while the releases are mixed.
FAULTS = (faults.cut, faults.cut_leader, faults.stall, faults.crash, faults.drain, faults.reboot)


def previous_python(directory):
    """Install the previous release in `directory`, and return its interpreter."""
    environment = disks.release(directory, PREVIOUS)
    disks.give_own_version(directory)
    return environment / "bin/python"


class UpgradeStorm(Storm):
    def _take_inventory(self):
        """Allow an upgraded node as many firewall rules as a new node, because the rules differ between releases."""
        super()._take_inventory()
        (folder := self.folder / "reference").mkdir()
        with Lab.up(f"{self.lab.name}n", 1, 0) as lab, LabSwarm(lab) as swarm:
            reference = Storm(swarm, folder, seed=0)
            reference._take_inventory()
        for thing, count in reference._inventories["m1"].items():
            if " of table " in thing:
                for before in self._inventories.values():
                    before[thing] = count

    def _series(self, chosen, end):
        """Upgrade one node before each fault until all nodes are upgraded, even if that runs past `end`."""
        for node, fault in zip(self.lab.nodes, self._shuffled(chosen), strict=False):
            with self.event(f"{node} is upgraded", away=(node,)):
                self.lab.upgrade(node, Path(sys.prefix))
                self.wait_until_back([node])
            yield fault
        yield from super()._series(chosen, end)
