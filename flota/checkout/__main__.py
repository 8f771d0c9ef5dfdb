"""A ReadCommitRequest on standard input, a ReadCommitResponse on standard output."""

import asyncio
import os
import resource
import signal
import sys

from flota.checkout.fetching import LARGEST
from flota.checkout.reading import read_commit
from flota.v1.following_pb2 import ReadCommitRequest

# Seconds after which it ends by itself, should the manager have been killed.
_LIFE = 3600
# Bytes of memory, for it and for each git: a repository must not push the manager out of its machine.
_MEMORY = 2 << 30


def main() -> None:
    resource.setrlimit(resource.RLIMIT_FSIZE, (LARGEST, LARGEST))
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY, _MEMORY))
    signal.alarm(_LIFE)
    # Background work must not delay the node's worker or proxy.
    os.setpriority(os.PRIO_PROCESS, 0, 10)
    request = ReadCommitRequest.FromString(sys.stdin.buffer.read())
    request.folder = os.path.realpath(request.folder)
    answer = asyncio.run(read_commit(request))
    sys.stdout.buffer.write(answer.SerializeToString())


if __name__ == "__main__":
    main()
