"""The process that reads the source of a first import, so that reading and writing each have a processor.

    python -m flota.worker.volumes.data.reading_program SOURCE INDEX SEED

It writes the changes of one pass to its standard output, and their index to the file INDEX. The last frame is END or
FAILED. It exits at its next write after the importing process has ended.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from flota.base.processes.own_memory import reusing_large_blocks
from flota.worker.volumes.data import changes, saved_index
from flota.worker.volumes.transfer import frames, helper
from flota.worker.volumes.transfer.differ import Differ
from flota.worker.volumes.transfer.frames import Change

_BUFFER = 1 << 20


def read(source: Path, index: Path, seed: int, output: BinaryIO) -> None:
    """Write the frames. END has the index's digest, and the number 1 if the source has changed meanwhile."""
    began = changes.now()
    try:
        with open(index, "wb", _BUFFER) as file:
            saved = saved_index.Writer(file, seed)
            differ = Differ(source, saved_index.DirectoryIndex(seed, saved.add))
            for change in differ.changes(settle=True):
                saved_index.write_frame(output, change)
            output.flush()
            saved.finish()
        last = Change(frames.END, "", int(changes.has_changed(source, began)), differ.index.digest.to_bytes(16))
    except helper.FAILURES as error:
        last = Change(frames.FAILED, data=os.fsencode(helper.words(error)))
    saved_index.write_frame(output, last)


if __name__ == "__main__":
    helper.widen_pipe(sys.stdout)
    with reusing_large_blocks(), suppress(BrokenPipeError), open(sys.stdout.fileno(), "wb", _BUFFER // 4) as stdout:
        read(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), stdout)
