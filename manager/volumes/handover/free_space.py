"""Computes from two nodes' measurements whether a copy or a move fits on the receiving node. Pure."""

from flota.specs.volumes.free_space import Size, shortage
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse


def transfer_shortage(what: str, source: MeasureVolumesResponse, target: MeasureVolumesResponse, taken: int = 0) -> str:
    """Return why the source's volumes do not fit on the target, or an empty string.

    `taken` bytes of the target's free space are already reserved.
    """
    sent, present = source.volumes.values(), target.copies.values()
    needed = Size(
        max(0, sum(use.bytes for use in sent) - sum(use.bytes for use in present)),
        sum(use.files for use in sent) - sum(use.files for use in present),
    )
    return shortage(what, needed, Size(target.free_bytes - taken, target.free_files))
