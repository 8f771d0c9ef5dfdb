"""How a node's memory is divided between the system and the containers. Pure.

A worker reports its system reserve, and limits its containers to the remaining memory. The scheduler allocates only
that remainder.
"""

from flota.v1.objects_pb2 import NodeDescription

_MIB = 1 << 20
_BASE, _MAX_RESERVE = 192 * _MIB, 1024 * _MIB


def system_reserve(total: int, *, is_manager: bool) -> int:
    """The bytes of a machine's memory that are kept for the operating system and flota."""
    of_worker = min(_BASE + total // 50, total // 5, _MAX_RESERVE) // _MIB * _MIB
    return 2 * of_worker if is_manager else of_worker


def allocatable(description: NodeDescription) -> int:
    """The bytes of a node's memory that tasks can reserve."""
    return description.resources.memory_bytes - description.system_reserve_bytes
