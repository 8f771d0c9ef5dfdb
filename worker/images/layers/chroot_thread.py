"""Chroots a single thread into a directory: after unshare(CLONE_FS) it has its own file system root and umask.

Such a thread must not import modules, because Python would load them from the image's untrusted files.
"""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_here = threading.local()


class _NoImports:
    """The first module finder; refuses imports in confined threads."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        if getattr(_here, "confined", False):
            raise ImportError(f"{name} must be imported before the thread is confined to an image")


sys.meta_path.insert(0, _NoImports)


@contextmanager
def confined(directory: Path) -> Iterator[None]:
    """Make `directory` this thread's root permanently."""
    os.unshare(os.CLONE_FS)
    _here.confined = True
    os.chroot(directory)
    os.chdir("/")
    os.umask(0)
    yield
