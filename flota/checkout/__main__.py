"""Reads a ReadCommitRequest from standard input and writes a ReadCommitResponse to standard output."""

import asyncio
import os
import resource
import signal
import sys

from flota.checkout.reading import read_commit
from flota.stacks.project_files import MAX_BYTES
from flota.v1.following_pb2 import ReadCommitRequest

# Maximum lifetime of this process in seconds, in case the manager has been killed.
_LIFE = 3600
# Memory limit in bytes for this process and each git process: a repository must not starve the manager of memory.
_MEMORY = 2 << 30


def main() -> None:
    resource.setrlimit(resource.RLIMIT_FSIZE, (MAX_BYTES, MAX_BYTES))
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY, _MEMORY))
    # The files get the modes of the commit. The folders above them are private.
    os.umask(0o022)
    signal.alarm(_LIFE)
    # Background work must not delay the node's worker or proxy.
    os.setpriority(os.PRIO_PROCESS, 0, 10)
    request = ReadCommitRequest.FromString(sys.stdin.buffer.read())
    request.folder = os.path.realpath(request.folder)
    answer = asyncio.run(read_commit(request))
    sys.stdout.buffer.write(answer.SerializeToString())


if __name__ == "__main__":
    main()
