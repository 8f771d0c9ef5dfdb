"""Creates the folders of a project, and gives each to its first writer. Blocks; raises OSError.

The container's user is known only with the image, so a note in the state directory marks a folder until then.
A folder that flota has not created never changes its owner.
"""

import hashlib
import os
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.descriptors import Closing


class ProjectFolders:
    """`volumes` is the directory of the node's volumes. The notes are beside it."""

    def __init__(self, volumes: Path) -> None:
        self._notes = volumes.with_name("new-folders")

    def create(self, path: str) -> None:
        """Create the folder and its parents, unless it exists."""
        folder = Path(path)
        missing = [one for one in (folder, *folder.parents) if not path_checks.exists(one)]
        for one in reversed(missing):
            one.mkdir()
            # The daemon's umask must not hide the folder from the project's owner.
            with Closing(_open(one)) as made:
                os.fchmod(made, 0o755)
                inode = os.fstat(made).st_ino
        if missing:
            self._notes.mkdir(exist_ok=True)
            self._note(path).write_text(str(inode))

    def give(self, path: str, uid: int, gid: int) -> None:
        """Give a folder to a writer that is not root, if it was created here and has no files yet."""
        note = self._note(path)
        if not path_checks.exists(note):
            return
        if path_checks.is_dir(path) and not path_checks.is_symlink(path):
            with Closing(_open(path)) as folder:
                status = os.fstat(folder)
                is_same = note.read_text() == str(status.st_ino) and not status.st_uid
                if is_same and not any(files for _, _, files in path_checks.walk(path)):
                    if not uid:
                        return
                    os.fchown(folder, uid, gid)
        note.unlink(missing_ok=True)

    def _note(self, path: str) -> Path:
        return self._notes / hashlib.sha256(os.fsencode(path)).hexdigest()


def _open(path: str | Path) -> int:
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
