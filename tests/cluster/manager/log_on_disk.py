"""A process that owns a Raft log: `python log_on_disk.py DIRECTORY write|read`.

write: appends entries and prints each index once it is synced. After three entries, it waits for a line on stdin. When
a write fails, it exits at once, as if killed before it could truncate the failed append.

read: prints the indices in the log.
"""

import os
import sys
from pathlib import Path

from flota.manager.raft.segment import SegmentWriter
from flota.manager.raft.storage import Storage
from flota.v1.raft_pb2 import Entry, HardState


def write(directory: Path) -> None:
    storage, _ = Storage.open(directory)

    def killed(_: SegmentWriter) -> None:
        os._exit(9)

    SegmentWriter.discard_failed_append = killed  # type: ignore[method-assign]
    for index in range(1, 100):
        storage.persist(HardState(term=1), [Entry(index=index, term=1, data=bytes(4000))])
        print(index, flush=True)
        if index == 3:
            sys.stdin.readline()


def read(directory: Path) -> None:
    _, loaded = Storage.open(directory)
    print(*(entry.index for entry in loaded.entries))


if __name__ == "__main__":
    {"write": write, "read": read}[sys.argv[2]](Path(sys.argv[1]))
