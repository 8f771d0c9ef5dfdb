"""The leader's calls into nodes, and the user's operations on running tasks (proto/flota/v1/tasks.proto).

* `NodeCalls` (calls.py) connects a call to the stream that the called node opens.
* `TaskCalls` (tasks.py) is the service for users. task_lookup.py finds the named task, and task_stats.py collects
  statistics from many nodes.
* `NetworkCheckCalls` (checks.py) makes the nodes probe each other.
* `UpgradeCalls` (upgrades.py) makes them upgrade flota.
"""

from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.nodecalls.checks import NetworkCheckCalls
from flota.manager.nodecalls.disks import DiskCalls
from flota.manager.nodecalls.tasks import TaskCalls
from flota.manager.nodecalls.upgrades import UpgradeCalls

__all__ = ["DiskCalls", "NetworkCheckCalls", "NodeCalls", "TaskCalls", "UpgradeCalls"]
