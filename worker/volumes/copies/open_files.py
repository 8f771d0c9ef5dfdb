"""Finds the files that frozen containers may have modified without a kernel event. Blocks.

These are the files that their processes have open for writing or have mapped as shared. Only /proc is read, never the
files themselves, which may be on an unresponsive network share.
"""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from flota.base.files.descriptors import Closing

# proc_pid_fdinfo(5); `ino` exists since Linux 5.14.
_DESCRIPTOR = re.compile(rb"flags:\s*(\d+)\n.*?\nino:\s*(\d+)", re.DOTALL)
# proc_pid_maps(5): address, permissions, offset, device, inode.
_SHARED_MAPPING = re.compile(rb"^\S+ ...s \S+ \S+ (\d+)", re.MULTILINE)
# proc_pid_mountinfo(5): an overlay whose root directory is mounted anywhere but at the container's /.
_INNER_OVERLAY = re.compile(rb"^\S+ \S+ \S+ / /\S+ .* - overlay ", re.MULTILINE)


def writable_inodes(groups: Iterable[str], limit: int) -> set[int] | None:
    """Return the inode numbers, on any file system, of the files that the processes of these cgroups can write.

    Returns None if the result could be incomplete, or if there are more than `limit` descriptors to read.
    """
    inodes: set[int] = set()
    try:
        for processes in _processes(groups):
            # The volume may hold an overlay's upper directory, whose writes are not reported by all kernels.
            if processes and _INNER_OVERLAY.search((processes[0] / "mountinfo").read_bytes()):
                return None
            for process in processes:
                descriptors = os.listdir(process / "fdinfo")
                if (limit := limit - len(descriptors)) < 0:
                    return None
                for descriptor in descriptors:
                    if (found := _DESCRIPTOR.search(_head(f"{process}/fdinfo/{descriptor}"))) is None:
                        return None
                    if int(found[1], 8) & os.O_ACCMODE != os.O_RDONLY:
                        inodes.add(int(found[2]))
                # The maps are empty once the main thread has exited. Other threads, or the exit in progress, may still
                # hold files.
                if not (mappings := (process / "maps").read_bytes()):
                    return None
                inodes.update(map(int, _SHARED_MAPPING.findall(mappings)))
    except OSError:
        return None
    return inodes


def _processes(groups: Iterable[str]) -> Iterator[list[Path]]:
    """The /proc directories of the processes in each group and subgroup. A group that is gone has none."""
    for group in groups:
        for directory, _, _ in os.walk(group):
            yield [Path("/proc", pid) for pid in Path(directory, "cgroup.procs").read_text().split()]


def _head(path: str) -> bytes:
    with Closing(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as descriptor:
        return os.read(descriptor, 256)
