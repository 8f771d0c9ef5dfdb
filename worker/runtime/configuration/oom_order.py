"""The order in which the kernel kills containers when a node's memory is full. Pure.

The kernel kills the process with the highest sum of `oom_score_adj` and its share of the memory in thousandths. The
scores are therefore far apart: a large process within its reservation must rank below a small process of a leaking
container. A reservation protects a container only while it is not exceeded. Otherwise reserving 4 MiB would protect any
leak.
"""

from flota.specs.volumes.claims import claims_of
from flota.v1.specs_pb2 import TaskSpec

# OOM scores, keyed by (exceeds its reservation, is a volume's only writer).
_SCORES = {(True, False): 1000, (True, True): 550, (False, False): 50, (False, True): 0}


def score(given: int, *, exceeds: bool, is_only_writer: bool) -> int:
    """Return the `oom_score_adj` of a container.

    `given` is the spec's score. A positive one can only raise the result, because non-admins may set it. A negative
    one requires an admin, and is used unchanged.
    """
    return given if given < 0 else max(given, _SCORES[exceeds, is_only_writer])


def first_score(spec: TaskSpec) -> int:
    """Return a container's initial score, before it uses memory and before other volume writers are counted."""
    is_unreserved = not spec.resources.reservations.memory_bytes
    return score(spec.container.oom_score_adj, exceeds=is_unreserved, is_only_writer=bool(written_volumes(spec)))


def written_volumes(spec: TaskSpec) -> set[str]:
    """Return the names of the persistent volumes that the container mounts writable."""
    return claims_of(spec).volumes.written.sources
