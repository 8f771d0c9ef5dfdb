"""Keeps the files of a build context until the next build, so that the client sends only changed files.

Each kept file is a hard link named after its fingerprint. A build's context contains only the files that its client
sent or listed in that build, so a file that the client has deleted cannot reappear. All functions block.
"""

import os
import posixpath
import stat
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path

from flota.base.files.descriptors import Closing
from flota.base.files.fingerprints import fingerprint
from flota.v1.local_pb2 import BuildImageRequest
from flota.worker.images.layers.attributes import set_time
from flota.worker.images.layers.chroot_thread import confined

# The fingerprints of this many files fit into one message. Files beyond the limit are sent in every build.
MAX_KEPT_FILES = 200_000


class KeptFiles:
    """The kept files in `directory`, for one build. Methods raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.fingerprints = set(map(bytes.fromhex, os.listdir(directory)))
        self._used: set[bytes] = set()

    def restore(self, files: Iterable[BuildImageRequest.UnchangedFiles.File], context: Path) -> int:
        """Link files into the existing directories of a context, and return their size."""
        with (
            Closing(os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)) as kept,
            # The thread stays chrooted, so it is used only once.
            ThreadPoolExecutor(1, "restore") as thread,
        ):
            return thread.submit(self._link, files, kept, context).result()

    def _link(self, files: Iterable[BuildImageRequest.UnchangedFiles.File], kept: int, context: Path) -> int:
        times: dict[str, int] = {}
        size = 0
        with confined(context):
            for file in files:
                source, path = file.fingerprint.hex(), posixpath.normpath(f"/{os.fsdecode(file.name)}")
                if (folder := posixpath.dirname(path)) not in times:
                    times[folder] = os.lstat(folder).st_mtime_ns
                try:
                    os.link(source, path, src_dir_fd=kept, follow_symlinks=False)
                except FileExistsError:
                    # An earlier request of this build already delivered the file.
                    os.unlink(path)
                    os.link(source, path, src_dir_fd=kept, follow_symlinks=False)
                set_time(path, file.modified * 10**9)
                size += os.lstat(path).st_size
                self._used.add(file.fingerprint)
            for folder, time in times.items():
                set_time(folder, time)
        return size

    def keep(self, context: Path) -> None:
        """Keep the new files of a context (best effort)."""
        # Errors are harmless: a file that is not kept is sent again in the next build.
        with suppress(OSError):
            for path, name, status in islice(_new_files(context), max(0, MAX_KEPT_FILES - len(self.fingerprints))):
                if (found := fingerprint(path, name, status)) not in self.fingerprints:
                    os.link(path, f"{self._directory}/{found.hex()}", follow_symlinks=False)
                    self.fingerprints.add(found)
                self._used.add(found)

    def remove_unused(self) -> None:
        """Remove the files that this build's context did not have."""
        for unused in self.fingerprints - self._used:
            os.unlink(f"{self._directory}/{unused.hex()}")


def _new_files(context: Path) -> Iterator[tuple[str, str, os.stat_result]]:
    """Yield path, name and stat of each regular file with one link. Files with more are already kept, or hard links."""
    folders = [""]
    while folders:
        folder = folders.pop()
        with os.scandir(f"{context}/{folder}") as entries:
            for entry in entries:
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    folders.append(f"{folder}{entry.name}/")
                elif stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
                    yield entry.path, folder + entry.name, status
