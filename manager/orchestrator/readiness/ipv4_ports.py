"""Finds the published and routed ports at which a new task has to accept IPv4. Pure.

Such a port may have clients of both IP versions. A service that has always listened only on IPv6 has no IPv4 clients
to lose, and one that has accepted IPv4 may have. The worker applies the result (overlay/tasks/reachable_ports.py).
"""

from collections.abc import Collection

from flota.specs.networks.listening_ports import exposed_ports, has_open_target, retargeted
from flota.specs.sort_keys import slot_order
from flota.v1.objects_pb2 import Task


def ipv4_ports(task: Task, tasks: Collection[Task]) -> list[int]:
    """Return `Task.ipv4_ports` for a new task. Its own version decides if that has served, as in a rollback."""
    if not task.target_ports or not tasks:
        return []
    served = list(filter(has_open_target, tasks))
    own = [other for other in served if other.spec == task.spec]
    last = max(own or served or tasks, key=slot_order)
    ports = set(last.ipv4_ports).union(last.status.container.ipv4_ports)
    return sorted(retargeted(ports, exposed_ports(last), exposed_ports(task)) & exposed_ports(task))
