"""Computes the name, weight and memory protection of the cgroup that holds a stack's containers. Pure.

The kernel divides CPU time and I/O among sibling groups by weight, whatever the number of groups and processes in each.
"""

from typing import NamedTuple
from urllib.parse import quote

from flota.specs.access.ownership import queue_owner
from flota.v1.objects_pb2 import Task

PREFIX = "stack-"
_NAME_MAX = 255
# The default weight on cgroup v2. A stack gets this weight, plus the same amount per reserved CPU.
_BASE_WEIGHT = 100


class Share(NamedTuple):
    """The reservations of a stack's running containers."""

    nano_cpus: int = 0
    memory_bytes: int = 0

    @property
    def weight(self) -> int:
        """The weight for CPU time and I/O, on the scale of cgroup v2."""
        return _BASE_WEIGHT + _BASE_WEIGHT * self.nano_cpus // 10**9

    def plus(self, other: Share) -> Share:
        return Share(self.nano_cpus + other.nano_cpus, self.memory_bytes + other.memory_bytes)


# The kernel gives this share to a new group, so it need not be written.
DEFAULT_SHARE = Share()


def group_name(task: Task) -> str:
    """The name of the group of the task's stack; empty if its container belongs directly below the parent group."""
    if not task.in_stack_cgroup:
        return ""
    # The stack's name comes from a label, which may hold any text.
    return (PREFIX + quote(queue_owner(task.service_annotations), safe=""))[:_NAME_MAX]


def share_of(task: Task) -> Share:
    reserved = task.spec.resources.reservations
    return Share(reserved.nano_cpus, reserved.memory_bytes)


def weight_files(weight: int) -> dict[str, str]:
    """Map each weight file of cgroup v1 and v2 to its content for `weight`, capped at the kernel's maximum."""
    weight, bfq = min(weight, 10_000), min(weight, 1000)
    return {
        "cpu.weight": str(weight),
        "io.weight": f"default {weight}",
        "io.bfq.weight": str(bfq),
        "cpu.shares": str(weight * 1024 // _BASE_WEIGHT),
        "blkio.bfq.weight": str(bfq),
    }
