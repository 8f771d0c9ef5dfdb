"""What the tests of transfers share: an account of a tree that owes nothing to the engine, and a local pass."""

import os
import stat
from contextlib import closing

from flota.worker.volumes.transfer import frames
from flota.worker.volumes.transfer.applier import Applier
from flota.worker.volumes.transfer.differ import Differ, scan


def account(root):
    found, names = {}, {}
    for path in [root, *sorted(root.rglob("*"))]:
        status, name = path.lstat(), str(path.relative_to(root))
        content = path.read_bytes() if stat.S_ISREG(status.st_mode) else None
        extended = {
            key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)
        }
        target = os.readlink(path) if path.is_symlink() else None
        first_name = names.setdefault(status.st_ino, name)
        found[name] = (
            status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns, content, target, extended, first_name,
        )  # fmt: skip
    return found


class Mirror:
    """Keeps `copy` like `source`, as sender and receiver do."""

    def __init__(self, source, copy):
        copy.mkdir(exist_ok=True)
        self.copy = copy
        self.index = scan(copy)
        self.differ = Differ(source, scan(copy, self.index.seed))

    def run(self, settle=False, between=lambda change: None):
        """One pass; returns the bytes of content that it carried."""
        sent = 0
        with closing(Applier(self.copy, self.index)) as applier:
            for change in self.differ.changes(settle):
                between(change)
                applier.apply(change)
                sent += len(change.data) if change.kind in (frames.DATA, frames.SPARSE_DATA) else 0
            applier.sync()
        assert self.index.digest == self.differ.index.digest == scan(self.copy, self.index.seed).digest
        return sent
