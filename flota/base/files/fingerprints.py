"""Fingerprints of the files of a build context, by which a client and a worker agree that a file has not changed.

Both sides compute them from the file itself, including its content, so neither trusts times or the other side.
"""

import hashlib
import os
import stat

from flota.base.files.complete_io import read_attribute
from flota.base.files.descriptors import Closing

FINGERPRINT_BYTES = 16
# The only extended attribute that gets into an image.
CAPABILITY = "security.capability"
_CHUNK = 64 << 10


def fingerprint(path: str, name: str, status: os.stat_result) -> bytes:
    """Return the fingerprint of the regular file at `path`, which is `name` in the context's tar. Raises OSError.

    The fingerprint covers the name, mode, capabilities and content. The modification time is left out, because a new
    checkout changes it for every file.
    """
    facts = (os.fsencode(name), stat.S_IMODE(status.st_mode), capability_of(path))
    digest = hashlib.sha256(repr(facts).encode())
    digest.update(content_digest(path))
    return digest.digest()[:FINGERPRINT_BYTES]


def content_digest(path: str) -> bytes:
    """Return the SHA-256 of a regular file. For small files `hashlib.file_digest` is several times slower."""
    digest = hashlib.sha256()
    with Closing(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as descriptor:
        while part := os.read(descriptor, _CHUNK):
            digest.update(part)
    return digest.digest()


def capability_of(path: str) -> bytes:
    """Return a file's capabilities; empty if it has none. Raises OSError."""
    # os.getxattr exists only on Linux.
    return read_attribute(path, CAPABILITY) if hasattr(os, "getxattr") else b""
