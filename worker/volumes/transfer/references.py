"""The sender's part of resuming a pass: it names the blocks that the receiver has kept (resumption.py). Pure.

A sender is a new process for each transfer, so it does not import what only the receiver needs.
"""

from collections.abc import Collection, Iterable, Iterator

from xxhash import xxh3_128_digest

from flota.worker.volumes.transfer import frames
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import BLOCK

REFERENCE_KINDS = {frames.DATA: frames.KNOWN_DATA, frames.SPARSE_DATA: frames.KNOWN_SPARSE_DATA}
_HASH_SIZE = 16


def hashes_in(frame: Change) -> list[bytes]:
    """Return the hashes of an offer or a reference."""
    return [frame.data[at : at + _HASH_SIZE] for at in range(0, len(frame.data), _HASH_SIZE)]


def with_references(changes: Iterable[Change], received: Collection[bytes], seed: int) -> Iterator[Change]:
    """Yield the changes with references in place of the blocks that the receiver has offered."""
    for change in changes:
        if not received or change.kind not in REFERENCE_KINDS:
            yield change
            continue
        hashes = [xxh3_128_digest(block, seed) for block in blocks_of(change.data)]
        first = 0
        for end in range(1, len(hashes) + 1):
            is_known = hashes[first] in received
            if end < len(hashes) and (hashes[end] in received) == is_known:
                continue
            offset = change.number + first * BLOCK
            if is_known:
                yield Change(REFERENCE_KINDS[change.kind], "", offset, b"".join(hashes[first:end]))
            else:
                yield Change(change.kind, "", offset, change.data[first * BLOCK : end * BLOCK])
            first = end


def blocks_of(data: bytes) -> list[memoryview]:
    """Split a frame's data into blocks."""
    view = memoryview(data)
    return [view[at : at + BLOCK] for at in range(0, len(data), BLOCK)]
